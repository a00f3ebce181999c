# SPDX-License-Identifier: Apache-2.0
"""Runs rl_store_checks.py in a process of its own. The SDKs start threads, and other tests fork
this process: a child that calls obstore without those threads would wait for ever."""

import subprocess
import sys

import pytest
from shared.paths import SHARED


@pytest.mark.slow(reason="a long test of a rare case")
def test_all_stores_keep_one_contract(tmp_path):
    checks = SHARED / "rl/rl_store_checks.py"
    flags = [
        "-q",
        "--tb=short",
        "--noconftest",
        "-p",
        "no:cacheprovider",
        f"--basetemp={tmp_path}/t",
    ]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *flags, checks],
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
