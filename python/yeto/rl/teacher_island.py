# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.rl.teacher_island`: the program of --teacher-island. It takes the learner's
flags, and runs until the controller stops it."""

import asyncio
import os
import sys
from pathlib import Path

from yeto.engines import open_pool
from yeto.engines.settings import Settings
from yeto.learner.cli import exit_code_of
from yeto.learner.log import log
from yeto.learner.options import parse
from yeto.learner.process.full_disk import protect_log
from yeto.learner.reporting.log_times import add_times
from yeto.rl.rollout import heartbeat, until_signal
from yeto.rl.rollouts.worker import engine_devices, first_error
from yeto.rl.startup import prepare_rollout
from yeto.rl.teacher.teacher import (
    Teacher,
    find_teacher,
    island_options,
    teacher_settings,
    teacher_store,
)
from yeto.rl.teacher.teacher_queue import serve_queue


def main() -> int:
    given = parse()
    options = island_options(given, given.device, given.ranks)
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    add_times()
    protect_log()
    prepare_rollout(options, runs_user_code=False)
    return asyncio.run(until_signal(_serve(teacher_settings(options, find_teacher(options).path))))


async def _serve(settings: Settings) -> None:
    options = settings.options
    store, scratch = teacher_store(options), Path(options.out_dir) / "teacher"
    async with open_pool(settings, scratch, engine_devices(options)) as pool:
        teacher = Teacher(pool, settings)
        await teacher.wake()  # Until the first heartbeat, the time counts as set-up.
        log.info(f"scoring with the teacher {options.teacher} through {store.url}")
        try:
            await serve_queue(store, teacher.score_ids, heartbeat)
        except ExceptionGroup as errors:
            raise first_error(errors) from None


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
