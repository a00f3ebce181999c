# SPDX-License-Identifier: Apache-2.0
"""The first step of an island. It comes before PyTorch is imported and before the island joins the
run, so that the time of an installation counts as set-up and not as a stall.

`python -m yeto.rl.startup trainer|rollout LEARNER_FLAGS` takes only this step.
"""

import sys
from collections.abc import Sequence

from yeto.engines.settings import engine_environment
from yeto.environments import Environment
from yeto.environments.interpreter import base_python, has_moved, move_to
from yeto.errors import YetoError
from yeto.learner.cli import exit_code_of
from yeto.learner.log import log
from yeto.learner.options import Options, parse
from yeto.learner.ranks import follows
from yeto.rl.rewards import prepare_sandbox
from yeto.rl.trainers import choose_backend
from yeto.rl.user import user_packages


def environments_of(options: Options, trains: bool) -> list[Environment]:
    """What a trainer island or a rollout island needs. The trainer's environment is the first."""
    needed = [choose_backend(options).environment(options)] if trains else []
    generates = _generates(options, trains)
    return needed + ([engine_environment(options)] if generates and not options.rollout_url else [])


def _generates(options: Options, trains: bool) -> bool:
    return not trains or (options.rl_placement != "decoupled" and not follows())


def prepare_rollout(options: Options, runs_user_code: bool = True) -> None:
    for environment in environments_of(options, trains=False):
        environment.prepare()
    if runs_user_code:
        _prepare_user_code(options, trains=False)


def _prepare_user_code(options: Options, trains: bool) -> list[user_packages.Target]:
    """Installs --requirements. It may start this process again."""
    if _generates(options, trains):
        prepare_sandbox(options)
    trainer = choose_backend(options).environment(options) if trains else None
    return user_packages.prepare_island(options, trainer)


def enter_environment(options: Options, arguments: Sequence[str]) -> None:
    """Returns only in the interpreter that has the framework; any other is replaced by that one."""
    if has_moved():
        return
    trainer, *_ = [environment.prepare() for environment in environments_of(options, trains=True)]
    last = _prepare_user_code(options, trains=True)[-1]
    if trainer and trainer.python != base_python():
        if not follows():
            log.info(f"starting the trainer in the environment of {trainer.python}")
        overlay = last.overlay if last.python == trainer.python else None
        move_to(trainer, ["-m", "yeto.learner", *arguments], overlay)


def bytes_to_download(arguments: Sequence[str], trains: bool) -> int:
    """For the environments that this machine lacks. Raises E_NODE_UNFIT if it cannot run one."""
    try:
        return sum(one.bytes_to_download() for one in environments_of(parse(arguments), trains))
    except YetoError as error:
        if error.code == "E_NODE_UNFIT":
            raise
        return 0  # The flags may name files that have not arrived yet.


def sandbox_problem(arguments: Sequence[str], trains: bool) -> YetoError | None:
    """Why this island could not run the generated code that it will have to run.

    An outage of the service is not the machine's fault. The island finds it, and restarts."""
    try:
        options = parse(arguments)
    except YetoError:
        return None  # The flags may name files that have not arrived yet.
    try:
        if _generates(options, trains) and not options.sandbox_url:
            prepare_sandbox(options)
    except YetoError as error:
        return error
    return None


def main() -> int:
    if sys.argv[1:2] not in (["trainer"], ["rollout"]):
        raise YetoError("E_USAGE", "the first argument must be trainer or rollout")
    options, trains = parse(sys.argv[2:]), sys.argv[1] == "trainer"
    for environment in environments_of(options, trains):
        environment.prepare()
        print(f"{environment.name}: {environment.python()}")
    user_packages.check_imports(_prepare_user_code(options, trains), refuses=True)
    return 0


if __name__ == "__main__":
    sys.exit(exit_code_of(main))
