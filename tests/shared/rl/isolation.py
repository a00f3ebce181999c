# SPDX-License-Identifier: Apache-2.0
"""Runs a script in a network namespace that has only loopback."""

import os
import subprocess
import sys

from shared import engine_envs
from shared.paths import TESTS


def run_isolated(*arguments):
    command = [sys.executable, *arguments]
    paths = os.pathsep.join(filter(None, [str(TESTS), os.environ.get("PYTHONPATH")]))
    variables = os.environ | {"PYTHONPATH": paths}
    variables.pop("TRITON_INTERPRET", None)
    subprocess.run([*engine_envs.LOOPBACK_ONLY, *command], env=variables, check=True, timeout=1800)
