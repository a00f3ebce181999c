# SPDX-License-Identifier: Apache-2.0
"""The first step of a trainer island. It comes before PyTorch is imported and before the island
joins the run, so that the time of an installation counts as set-up and not as a stall."""

from collections.abc import Sequence

from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import follows
from yeto.rl.engines.settings import engine_environment
from yeto.rl.environments.interpreter import base_python, has_moved, move_to
from yeto.rl.trainers import choose_backend


def enter_environment(options: Options, arguments: Sequence[str]) -> None:
    """Returns only in the interpreter that has the framework; any other is replaced by that one."""
    if has_moved():
        return
    backend = choose_backend(options)
    trainer = backend.environment(options).prepare()
    if options.rl_placement != "decoupled" and not (follows() or options.rollout_url):
        engine_environment(options).prepare()
    if trainer and trainer.python != base_python():
        if not follows():
            log.info(f"starting the trainer in the environment of {trainer.python}")
        move_to(trainer, ["-m", "yeto.learner", *arguments])
