# SPDX-License-Identifier: Apache-2.0
"""Calls functions of rl_framework_cases.py in the interpreter of Miles or verl. Run as a script,
this is that process."""

import sys
from importlib import import_module

from shared.engine_envs import engine_python, install
from shared.fork_server import ForkServer, serve

# Ranks of verl are started as by torchrun. Miles starts its own from one driver.
FORKS_RANKS = {"verl": True, "miles": False}


class FrameworkProcess(ForkServer):
    def __init__(self, name, *more):
        """`more` names further lists of packages in tests/engines."""
        self._name, self.python = name, engine_python(name)
        super().__init__([self.python, __file__, name], map(install, more))

    def __call__(self, case, ranks, *arguments, flags=()):
        """Calls `case(flags, *arguments)`, which must not raise on any rank."""
        own = ["--rl-backend", self._name, "--rl-trainer-python", self.python, "--ranks", ranks]
        self.call(case, ranks if FORKS_RANKS[self._name] else 1, [*own, *flags], *arguments)


def _import_cases():
    cases = import_module("shared.rl.rl_framework_cases")
    cases.import_framework(sys.argv[1])
    return cases


if __name__ == "__main__":
    serve(_import_cases)
