# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.rl.rollout`: a rollout island. It takes the learner's flags, loads no framework,
and runs until the controller stops it."""

import asyncio
import os
import sys
from pathlib import Path

from yeto.learner.base import open_model
from yeto.learner.cli import exit_code_of
from yeto.learner.log import log
from yeto.learner.log_times import add_times
from yeto.learner.options import parse
from yeto.learner.signals import PREEMPTED, SIGNALS
from yeto.rl.engines.settings import engine_environment
from yeto.rl.prompts import Prompts
from yeto.rl.stores import trainer_store
from yeto.rl.worker import RolloutWorker


def main() -> int:
    options = parse()
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    add_times()
    if not options.rollout_url:  # Before the first heartbeat, so that an installation is no stall.
        engine_environment(options).prepare()
    base = open_model(options, fetch_weights=True)
    trainer = (options.seat or 0) % options.seats
    folder = Path(options.run_dir or options.out_dir)
    store = trainer_store(options.rl_store, folder, options.run_id, trainer)
    worker = RolloutWorker(options, base, Prompts(options, base), store, _heartbeat)
    log.info(f"generating for trainer island {trainer} through {store.url}")
    return asyncio.run(_until_signal(worker))


def _heartbeat() -> None:
    if path := os.environ.get("YETO_HEARTBEAT_FILE"):
        Path(path).touch()


async def _until_signal(worker: RolloutWorker) -> int:
    task = asyncio.create_task(worker.run())
    for number in SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    try:
        await task
    except asyncio.CancelledError:
        log.info("stopped by a signal")
    return PREEMPTED


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
