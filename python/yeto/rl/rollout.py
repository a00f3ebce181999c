# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.rl.rollout`: a rollout island. It takes the learner's flags, loads no framework,
and runs until the controller stops it."""

import asyncio
import os
import sys
from collections.abc import Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from yeto.learner.base import BaseFolder, open_model
from yeto.learner.cli import exit_code_of
from yeto.learner.log import log
from yeto.learner.options import Options, parse
from yeto.learner.process.full_disk import ignoring_full_disk, protect_log
from yeto.learner.process.kernel_cache import shared_kernels
from yeto.learner.process.signals import PREEMPTED, claim_stop_signals
from yeto.learner.reporting.log_times import add_times
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rollouts.worker import RolloutWorker
from yeto.rl.startup import prepare_rollout
from yeto.rl.stores import trainer_store
from yeto.rl.transport.attachment import Attachment


def main() -> int:
    options = parse()
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    add_times()
    protect_log()
    prepare_rollout(options)
    base = open_model(options, fetch_weights=True)
    with shared_kernels():
        return asyncio.run(until_signal(_serve(options, base)))


async def _serve(options: Options, base: BaseFolder) -> None:
    folder, prompts = Path(options.run_dir or options.out_dir), Prompts(options, base)
    stores = [
        trainer_store(options.rl_store, folder, options.run_id, n) for n in range(options.seats)
    ]
    own = options.rl_trainer_seat if options.seats > 1 else 0
    attachment = Attachment(stores, own, options.seat or 0)
    moves = options.seats > 1 and options.rl_sync_mode == "async"
    while True:
        trainer, out = attachment.trainer, options.out_dir
        if trainer != own:  # Spooled groups belong to one trainer.
            out = f"{out}/trainer-{trainer}"
        worker = RolloutWorker(
            replace(options, out_dir=out), base, prompts, stores[trainer], heartbeat
        )
        log.info(f"generating for trainer island {trainer} through {stores[trainer].url}")
        task = asyncio.create_task(worker.run())
        try:
            while not task.done() and (
                not moves or await asyncio.to_thread(attachment.poll) == trainer
            ):
                await asyncio.wait([task], timeout=attachment.poll_seconds)
            if task.done():
                return task.result()
        finally:
            task.cancel()
            # Requests that fail because the worker is being stopped are no errors.
            await asyncio.shield(asyncio.gather(task, return_exceptions=True))


def heartbeat() -> None:
    if path := os.environ.get("YETO_HEARTBEAT_FILE"):
        with ignoring_full_disk():
            Path(path).touch()


async def until_signal(work: Coroutine[Any, Any, None]) -> int:
    task = asyncio.create_task(work)
    for number in claim_stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        await task
    except asyncio.CancelledError:
        log.info("stopped by a signal")
    return PREEMPTED


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
