# SPDX-License-Identifier: Apache-2.0
"""The first process of an island with --rl-elastic. It runs the rollout worker, and the trainer as
its child, so that engines keep generating while the trainer restarts. It loads no framework.

The controller sees one process with the trainer's exit code. A move has ended when the new trainer
has finished a round and the new engines serve; only then is the split saved.
"""

import asyncio
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from yeto.child_process import Child, start_child
from yeto.engines.settings import engine_environment
from yeto.errors import EXIT_CODES, YetoError
from yeto.learner.base import open_model
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.signals import PREEMPTED, StopRequest
from yeto.learner.ranks import SUPERVISOR
from yeto.rl.elastic.link import Answer, Report
from yeto.rl.elastic.planner import Planner, Totals
from yeto.rl.elastic.splits import (
    allowed_splits,
    check_elastic,
    device_count,
    load_split,
    split_flags,
)
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rollouts.worker import RolloutWorker, engine_devices
from yeto.rl.stores import trainer_store
from yeto.rl.trainers import choose_backend

_START_SECONDS = 300  # A new trainer gets this, plus five times the cost of a move.


def supervise(options: Options, arguments: Sequence[str]) -> int:
    """Runs the island. Returns the trainer's exit code, or dies by the signal that it died by."""
    if not options.run_dir:  # Launch has checked the flags of a run, for its largest island.
        check_elastic(options)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        what = "--rl-elastic starts the trainer's ranks itself, so it cannot run under torchrun"
        raise YetoError("E_CONFLICT", what, hint="start one process with --ranks N")
    # Installations and downloads come first, or they would count as the cost of a move.
    choose_backend(options).environment(options).prepare()
    engine_environment(options).prepare()
    stop = StopRequest(options.preempt_grace)
    supervisor = Supervisor(options, arguments, stop)
    stop.install(ignore=False)
    try:
        with stop.during(supervisor.stop_trainer):
            code = asyncio.run(supervisor.run())
    finally:
        stop.close()
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    return code


@dataclass
class _Move:
    round: int
    begun: float
    trainer_ready: float | None = None
    engines: asyncio.Task[float] | None = None  # Gives the time from which they serve.


class Supervisor:
    def __init__(self, options: Options, arguments: Sequence[str], stop: StopRequest) -> None:
        self._options = options
        self._arguments = arguments
        self._stop = stop
        self._saved = load_split(options)
        self._ranks = self._saved.ranks  # Of the running trainer.
        self._next: int | None = None  # Set once that one has been told to leave.
        self._move: _Move | None = None
        self._events: list[dict[str, Any]] = []
        self._planner = Planner(device_count(options), options.rl_max_policy_age)
        self._trainer: Child | None = None
        self._ending = False
        # The devices of an island do not depend on its split.
        os.environ["YETO_FIRST_CARD"] = str(engine_devices(options)[0])
        base = open_model(options, fetch_weights=True)
        folder = Path(options.run_dir or options.out_dir)
        store = trainer_store(options.rl_store, folder, options.run_id, options.seat or 0)
        current = replace(options, **split_flags(options, self._ranks))
        self._worker = RolloutWorker(current, base, Prompts(options, base), store)

    async def run(self) -> int:
        worker = asyncio.create_task(self._worker.run())
        trainers = asyncio.create_task(self._run_trainers())
        await asyncio.wait([worker, trainers], return_when=asyncio.FIRST_COMPLETED)
        if worker.done():  # It ends only with an error. The trainer saves a cut first.
            self.stop_trainer()
            await asyncio.wait([trainers])
            worker.result()
        worker.cancel()
        await asyncio.shield(asyncio.gather(worker, return_exceptions=True))
        return trainers.result()

    def stop_trainer(self) -> None:
        """Passes on a termination signal, once: a second one would end the trainer at once."""
        again, self._ending = self._ending, True
        if self._trainer is not None and not again:
            with suppress(ProcessLookupError):
                os.kill(self._trainer.process.pid, signal.SIGUSR1)  # A Slurm job blocks TERM.

    async def _run_trainers(self) -> int:
        while True:
            code, how = await self._run_trainer()
            target, self._next = self._next, None
            if code == 0 and target is None:
                return code
            if self._ending:
                return code if code > 0 else PREEMPTED
            if code == EXIT_CODES["E_FENCED"] or (target is None and self._move is None):
                return code
            if code != 0:
                self._fail(f"the trainer {how}")
            self._ranks = target if self._move and target else self._saved.ranks
            # Engines that must go are gone before the trainer starts. New ones start beside it.
            await self._worker.resize(self._engines(self._ranks))
            if self._move is not None:
                self._move.engines = asyncio.create_task(self._await_engines())

    async def _await_engines(self) -> float:
        await self._worker.until_serving()
        return time.monotonic()

    async def _run_trainer(self) -> tuple[int, str]:
        """Its exit code, and a phrase for it."""
        flags = split_flags(self._options, self._ranks)
        words = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        command = [sys.executable, "-m", "yeto.learner", *self._arguments, *words]
        ours, theirs = socket.socketpair()
        variables = os.environ | {SUPERVISOR: str(theirs.fileno())}
        variables |= {"OMP_NUM_THREADS": "1"} if "threads" in flags else {}
        with ours, theirs:
            async with start_child(command, variables, None, [theirs.fileno()]) as trainer:
                if self._ending:
                    return PREEMPTED, ""
                self._trainer = trainer
                ended = asyncio.create_task(trainer.ended())
                serving = asyncio.create_task(self._serve(ours))
                await asyncio.wait([ended, serving], return_when=asyncio.FIRST_COMPLETED)
                self._trainer = None
                serving.cancel()
                with suppress(asyncio.CancelledError):
                    await serving
                    return EXIT_CODES["E_TIMEOUT"], "did not start in time"
                return await trainer.process.wait(), await ended

    async def _serve(self, connection: socket.socket) -> None:
        """Answers the trainer's reports. Returns if the first one of a move does not come."""
        begun = time.monotonic()
        reader, writer = await asyncio.open_connection(sock=connection)
        try:
            limit = _START_SECONDS + 5 * self._planner.cost_s if self._move else None
            async with asyncio.timeout(limit):
                line = await reader.readline()
            self._planner.cost_s = self._planner.cost_s or time.monotonic() - begun
            self._planner.cool_down()
            while True:
                answer = self._answer(Report(**json.loads(line)))
                writer.write(json.dumps(asdict(answer)).encode() + b"\n")
                line = await reader.readline()
        except TimeoutError:
            return
        finally:
            writer.close()

    def _answer(self, report: Report) -> Answer:
        if self._next is not None:
            self._next = None
            self._fail("the trainer could not save a snapshot")
            self._saved = replace(self._saved, ranks=self._ranks)
        elif self._move is not None:
            self._follow(self._move, report)
        elif self._saved.enabled and report.rounds_left and not self._ending:
            self._plan(report)
        if self._move is None and self._ranks != self._saved.ranks and report.rounds_left:
            self._next = self._saved.ranks
        split = {
            "trainer_ranks": self._ranks,
            "engines": self._engines(self._ranks),
            "state": "moving" if self._move else "on" if self._saved.enabled else "off",
        }
        events, self._events = self._events, []
        return Answer(self._next is not None, split, events)

    def _plan(self, report: Report) -> None:
        if not self._worker.is_healthy:  # A wait for a failed engine says nothing about the split.
            self._planner.cool_down()
            return
        now = time.monotonic()
        busy = self._worker.busy_seconds()
        totals = Totals(now, report.round, report.tokens, report.train_s, report.release_s, busy)
        fewest = min(self._options.ranks, report.ranks_min or self._options.ranks)
        splits = [one for one in allowed_splits(self._options) if one >= fewest]
        decision = self._planner.observe(totals, self._ranks, splits, report.rounds_left)
        if decision is None:
            return
        moves = decision.ranks != self._ranks
        figures = {key: round(value, 3) for key, value in asdict(decision).items()}
        self._record("move" if moves else "stay", round=report.round, **figures)
        if moves:
            self._next, self._move = decision.ranks, _Move(report.round, now)
            log.info(
                f"moving devices after round {report.round}: {self._describe(decision.ranks)}; the "
                f"trainer waits {decision.trainer_waits:.0%} of the time and the engines "
                f"{decision.engines_wait:.0%}, so this should save {decision.gain_s:.0f} s and "
                f"cost {decision.cost_s:.0f} s"
            )

    def _follow(self, move: _Move, report: Report) -> None:
        move.trainer_ready = move.trainer_ready or time.monotonic()
        if move.engines is None or not move.engines.done():
            return
        if isinstance(error := move.engines.exception(), YetoError):
            self._fail(error.what)
        elif report.round > move.round:
            seconds = max(move.trainer_ready, move.engines.result()) - move.begun
            self._record("moved", round=move.round, ranks=self._ranks, cost_s=round(seconds, 3))
            log.info(f"the move took {seconds:.0f} s: {self._describe(self._ranks)}")
            self._move, self._planner.cost_s = None, seconds
            self._saved = replace(self._saved, ranks=self._ranks)
            self._saved.save(Path(self._options.out_dir))
            self._planner.cool_down()

    def _fail(self, why: str) -> None:
        if self._move is not None and self._move.engines is not None:
            self._move.engines.cancel()
        self._move, self._saved = None, replace(self._saved, enabled=False)
        self._saved.save(Path(self._options.out_dir))
        self._record("failed", ranks=self._saved.ranks, reason=why[:1000])
        log.warning(
            f"the move failed, so the island returns to {self._describe(self._saved.ranks)} and "
            f"--rl-elastic is off: {why}"
        )

    def _record(self, decision: str, **details: Any) -> None:
        event = {"event": "rl_elastic", "decision": decision, "ranks_before": self._saved.ranks}
        self._events.append(event | details)

    def _engines(self, ranks: int) -> int:
        options = self._options
        return int((device_count(options) - ranks) // options.rollout_num_gpus_per_engine)

    def _describe(self, ranks: int) -> str:
        engines = self._engines(ranks)
        return f"{ranks} trainer rank{'s' * (ranks > 1)} and {engines} engine{'s' * (engines > 1)}"
