# SPDX-License-Identifier: Apache-2.0
"""Goal: a Slurm job repeats no work of the login node or of an earlier job. Method: no Slurm."""

import os
import subprocess
import sys

import pytest
from shared.runs.islands import islands
from shared.s3_server import s3

from yeto.text.tokenizer import tree_digest

assert islands and s3  # fixtures


def test_weights_are_hashed_again_only_if_their_time_or_size_changes(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_SHARED_DIR", str(tmp_path / "shared"))
    digests = []
    for content, time in (b"a", 1), (b"b", 1), (b"b", 2):
        (tmp_path / "weights").write_bytes(content)
        os.utime(tmp_path / "weights", (time, time))
        digests.append(tree_digest(tmp_path, ["weights"]))
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.slow(reason="starts an S3 server and several interpreters")
def test_a_job_reads_the_rows_of_a_bucket_without_asking_it(islands, s3):
    s3.put("rows/train.jsonl", islands.rows.read_bytes())
    s3.put("heldout.jsonl", islands.heldout.read_bytes())
    flags = [f"--model={islands.model}", "--data=s3://runs/rows", "--cache-dir=./cache"]
    flags.append("--val-data=s3://runs/heldout.jsonl")
    islands.env = s3.environment(YETO_SHARED_DIR=str(islands.folder), YETO_HOME=str(islands.home))
    fetch = [sys.executable, "-m", "yeto._login_fetch", "trainer", "text", "--out-dir=.", *flags]
    subprocess.run(fetch, env=islands.env, cwd=islands.folder, check=True)
    islands.env["AWS_SECRET_ACCESS_KEY"] = "refused"
    done = islands("data", "build", *flags)
    assert done.returncode == 0, done.stderr
