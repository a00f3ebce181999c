# SPDX-License-Identifier: Apache-2.0
"""A run with --signing-key succeeds only if its result is signed."""

import subprocess

from shared.runs.islands import islands  # noqa: F401
from shared.runs.resuming import ENDLESS


def test_a_run_that_cannot_sign_keeps_its_result_and_fails(islands):  # noqa: F811
    key = islands.folder / "release.key"
    subprocess.run(["openssl", "genpkey", "-algorithm", "ed25519", "-out", key], check=True)
    run = islands.launch("job", 1, *ENDLESS, f"--signing-key={key}")
    run.wait_for_step(2)
    moved = key.rename(key.with_name("moved.key"))
    assert islands("stop-run", "job").returncode == 0
    end = run.wait_for_end()
    assert end["exit"] == 2 and f"yeto sign {run.output}" in end["error"], end

    assert islands("sign", str(run.output), f"--signing-key={moved}").returncode == 0
    assert islands("verify", str(run.output), f"--signer={moved}").returncode == 0
