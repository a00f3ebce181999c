# SPDX-License-Identifier: Apache-2.0
"""Today's Yeto still accepts what each release wrote and accepted (see the folders' READMEs)."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from shared import warm_start

RELEASES = sorted(script.parent for script in Path(__file__).parent.glob("*/check.sh"))


@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
def test_files_and_flags_of_a_release_still_work(release):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["sh", release / "check.sh"],
        env=dict(os.environ, PATH=path, PYTHONPATH=warm_start.python_path()),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith(f"compat {release.name}: PASS")
