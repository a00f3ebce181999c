# SPDX-License-Identifier: Apache-2.0
"""Today's Yeto still accepts what each release wrote and accepted (see the folders' READMEs)."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

RELEASES = sorted(script.parent for script in Path(__file__).parent.glob("*/check.sh"))
# For each release, `make test` checks its interfaces, reads its stored work and resumes a run.
QUICK_CHECKS = {
    "cdee151": "set flags config status cache verify merge export resume",
    "f520d8c": "set flags config python json routes export rl",
    "57f95b6": "set flags config python json caches export gradients",
    "d8cbbc4": "set flags config python json export rounding alone",
    "1689372": "set flags config python json traces parts rented calls versions bucket",
    "45598b5": "set status record compare export scored",
}


@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
def test_files_and_flags_of_a_release_still_work(release):
    run_checks(release, QUICK_CHECKS[release.name].split())


@pytest.mark.slow(reason="each release also has quick checks, which resume one run")
@pytest.mark.parametrize("release", RELEASES, ids=lambda folder: folder.name)
def test_the_other_runs_and_programs_of_a_release_still_work(release):
    checks = re.findall(r"^def check_(\w+)", (release / "check.py").read_text(), re.M)
    run_checks(release, [name for name in checks if name not in QUICK_CHECKS[release.name].split()])


def run_checks(release, names):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["sh", release / "check.sh", *names],
        env=dict(os.environ, PATH=path),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith(f"compat {release.name}: PASS")
