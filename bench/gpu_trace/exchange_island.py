# SPDX-License-Identifier: Apache-2.0
"""Rank 0 of an island on the simulated GPU, with the real session and a real syncer.

It takes the learner's flags, and prints the share of the time that is not spent in steps. That is
all that the boundary's calls take, including their collectives, and one snapshot per
--snapshot-every. Network, codec and syncer take no time, which leaves the least to hide behind.

The clocks do not see NumPy and C++, so their passes over host memory are added here. A sharded 8B
model would not fit into this machine, so its exchange runs on tensors that are `SHRINK` times
smaller, at bandwidths that are as much lower.
"""

import gc
import math
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Any

import gpu_trainer
import simulated_gpu
import torch
from shared.runs.syncer_process import Syncer
from shared.stranger.wire import key_of
from simulated_gpu import counted, gpu, nccl, timeline

from yeto.backends.torch import _pinned, mirrors
from yeto.backends.torch.distributed import Group
from yeto.learner.exchange import background
from yeto.learner.exchange import boundary as exchange
from yeto.learner.exchange.optimizer_recipe import optimizer_recipe
from yeto.learner.options import Options, parse
from yeto.learner.parameters import Slice
from yeto.self_test import _costs

RANKS = 8
ISLANDS = 2
HOST_BYTES = 2e12  # Of a machine with eight H100s.
SHRINK = 2048
GRADIENT_STEPS = 3
WEIGHT_ROUNDS = 32
PACING_SECONDS = 0.05  # The real time of a step, by which the syncer launches its rounds.


def charge(owner: Any, method: str, host_bytes: Callable[..., float]) -> None:
    """Makes a method take the time of copying `host_bytes(*arguments)` in host memory."""
    original = getattr(owner, method)

    def charged(*arguments: Any) -> Any:
        timeline.host().work(host_bytes(*arguments) / timeline.HOST_COPY_BYTES_PER_S)
        return original(*arguments)

    setattr(owner, method, charged)


def run_on_clock(work: Callable[[], None], _name: str) -> Future[None]:
    """A thread that is done when the caller's clock has reached its own."""
    future: Any = ThreadPoolExecutor(1).submit(work)
    wait([future])
    future.done = lambda: future.timed_job.time <= timeline.host().time
    return future


def state_copy_seconds(trainer: Any) -> float:
    state, staging = trainer.state_dict(), trainer.parameters().make_staging()
    with counted() as counts:
        staging.copy("weights", state.parameters)
        staging.copy("moments", state.optimizer)
    return float(counts["seconds"])


def gradient_exchange(trainer: Any, options: Options, syncer: Syncer) -> tuple[float, float]:
    """The share of the exchange, and the seconds of a snapshot."""
    model = trainer.parameters()
    steps = gpu_trainer.real_steps(trainer, options, GRADIENT_STEPS)
    batch = sum(len(part.positions) for part in steps[0])
    recipe = replace(optimizer_recipe(options, trainer), batch=batch)  # No other island pushes.
    source = exchange.GradientSource(recipe, trainer.take_gradient, trainer.gradient_transfers())
    charge(mirrors.Mirrors, "push", lambda *_: 4 * model.trainable)  # The session fills them.
    syncer.start("--exchange=gradients", "--max-lag=0", learners="1", lease_ms="600000")
    boundary: Any = exchange.connect(
        options, model, {}, trainer._ranks, exchange.SavedSession(), source
    )
    boundary.wait_ready()

    def await_quota() -> Any:
        while not (report := boundary.await_quota()).samples_wanted:
            pass
        return report

    await_quota()
    training = waiting = 0.0
    for part in (part for parts in steps for part in parts):
        with counted() as counts:
            assert trainer.accumulate(part).applied
        training += counts["seconds"]
        with counted() as counts:
            boundary.step(part.work.tokens, None, len(part.positions), part.work.weight)
            report = await_quota()
        waiting += counts["seconds"]
    assert report.versions == [len(steps)]
    print(f"- a step: {training / len(steps):.4f} s, its exchange: {waiting / len(steps):.4f} s")
    session_seconds = len(boundary.state()) / timeline.HOST_COPY_BYTES_PER_S
    boundary.close()
    return waiting / (training + waiting), state_copy_seconds(trainer) + session_seconds


def shrink(model: Any) -> Any:
    gpu.rates = replace(
        gpu.rates,
        bandwidth=gpu.rates.bandwidth / SHRINK,
        pinned_bandwidth=gpu.rates.pinned_bandwidth / SHRINK,
    )
    _costs.UNPINNED_BYTES_PER_S /= SHRINK
    nccl.GLOO_BYTES_PER_S /= SHRINK
    timeline.HOST_COPY_BYTES_PER_S /= SHRINK
    exchange._BACKGROUND_FRAGMENT_VALUES //= SHRINK
    mirrors._ADDED_VALUES //= SHRINK
    widths = [math.ceil(tensor.numel() / SHRINK) for tensor in model.tensors]
    tensors = [torch.zeros(1, width, device="cuda") for width in widths]
    return replace(model, tensors=tensors, slices=[Slice((RANKS, one), 0, 1) for one in widths])


def charge_host_passes(model: Any) -> None:
    def own_bytes(indices: list[int]) -> int:
        return sum(model.tensors[index].nbytes for index in indices)

    def order_bytes(sliced: Any, order: Any, given: Any, wanted: Any) -> float:
        # Rank 0 rearranges the whole fragment. Each rank copies its part, and computes with it.
        whole = len(given) + len(wanted)
        return whole + whole / RANKS + 2 * own_bytes(sliced._slices.touched(order)[0])

    def start_charged(background: Any, reads: Any, writes: Any, work: Callable[[], None]) -> None:
        def charged_work() -> None:  # The weights are copied before it, and subtracted after it.
            timeline.host().work(2 * own_bytes(writes) / timeline.HOST_COPY_BYTES_PER_S)
            work()

        start(background, reads, writes, charged_work)

    start = background.BackgroundExchange.start
    background.BackgroundExchange.start = start_charged
    charge(exchange.Sliced, "order", order_bytes)
    # For a snapshot, the anchors are copied, narrowed, widened, compared and copied again.
    charge(exchange.Sliced, "rows", lambda _: 5 * sum(one.nbytes for one in model.tensors))


def weight_exchange(trainer: Any, options: Options, syncer: Syncer) -> tuple[float, float]:
    """As `gradient_exchange`."""
    (step,) = gpu_trainer.real_steps(trainer, options, 1)
    for _ in range(2):  # The first step also makes the optimizer's state.
        with counted() as counts:
            assert trainer.step(*step, 1e-4).applied
    step_seconds = counts["seconds"]
    snapshot_seconds = state_copy_seconds(trainer)
    model = shrink(trainer.parameters())
    charge_host_passes(model)
    background.run_in_thread = run_on_clock
    receive = Group.receive_  # The other ranks do not exist, so they send zeros.
    Group.receive_ = lambda ranks, values, of: (receive(ranks, values, of), values.fill(0))
    syncer.start("--wire-dtype=bf16", learners="1", lease_ms="600000")  # The default at 8B.
    boundary = exchange.connect(options, model, {}, trainer._ranks, exchange.SavedSession())
    boundary.wait_ready()
    steps = rounds = 0
    with counted() as counts:
        while rounds < WEIGHT_ROUNDS:
            timeline.default_stream.synchronize()
            timeline.host().work(step_seconds)
            time.sleep(PACING_SECONDS)  # The real syncer paces its rounds by real time.
            rounds += len(boundary.step(1).applied)
            steps += 1
    waiting = counts["seconds"] - steps * step_seconds
    print(f"- a step: {step_seconds:.3f} s, the wait for a round: {waiting / rounds:.3f} s")
    print(f"- a fragment is merged every {options.fragments * steps / rounds:.0f} steps")
    with counted() as saving:  # The worst moment: background work has only just begun.
        exchange.exchange_of(boundary)
    boundary.close()
    return waiting / counts["seconds"], snapshot_seconds + saving["seconds"]


def main(flags: list[str]) -> None:
    gc.disable()
    simulated_gpu.install(80e9, ranks=RANKS, kind="h100")
    gpu_trainer.skip_value_checks()
    _pinned.host_bytes = lambda: HOST_BYTES
    os.environ.setdefault("YETO_BIN", str(Path(sys.executable).with_name("yeto")))
    syncer = Syncer(Path.cwd())
    key = Path("seat.key")
    key.touch(0o600)
    key.write_text(key_of(bytes.fromhex(syncer.token.read_text()), "yeto-seat-0").hex())
    island = ["--out-dir=out", "--device=cuda", f"--ranks={RANKS}", f"--seats={ISLANDS}"]
    session = ["--syncer=@endpoint.json", "--run-id=r1", "--seat=0", f"--token-file={key}"]
    options = parse([*flags, *island, *session])
    trainer = gpu_trainer.load_supervised(options)
    measure = gradient_exchange if options.exchanges_gradients else weight_exchange
    try:
        share, snapshot_seconds = measure(trainer, trainer.data.training.options, syncer)
    finally:
        if syncer.process is not None:
            syncer.process.kill()
    print(f"- a snapshot: {snapshot_seconds:.2f} s, every {options.snapshot_every:g} s")
    print(share + (1 - share) * snapshot_seconds / options.snapshot_every)


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main, sys.argv[1:])
