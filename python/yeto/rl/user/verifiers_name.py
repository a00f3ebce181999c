# SPDX-License-Identifier: Apache-2.0
"""Whether --rl-env names an environment of verifiers. That runs in a child process of Yeto's
interpreter, so a trainer's interpreter, whose pins verifiers conflicts with, need not import it."""

import os
from contextlib import suppress
from importlib.util import find_spec

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.rl.user import user_code
from yeto.rl.user.variables import only_agent_variables

_VARIABLE = "YETO_VERIFIERS_CLASS"  # It outlasts the move to another interpreter.


def is_known(name: str) -> bool:
    """Imports nothing, so it knows a class only after `remember`."""
    return user_code.split_name(name)[1] == "load_environment" or os.environ.get(_VARIABLE) == name


def is_verifiers(name: str | None) -> bool:
    if not name or "://" in name:
        return False
    if is_known(name):
        return True
    bases = getattr(user_code.load(name), "__mro__", ())
    return any(base.__module__.startswith("verifiers.") for base in bases[1:])


def remember(options: Options) -> None:
    if not (options.rl_env and find_spec("verifiers")):
        return
    with suppress(YetoError):  # Another class may need the trainer's packages.
        with only_agent_variables(options):
            found = is_verifiers(options.rl_env)
        if found:
            os.environ[_VARIABLE] = options.rl_env
