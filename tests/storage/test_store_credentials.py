# SPDX-License-Identifier: Apache-2.0
"""A host without credentials reads and writes a bucket with what the submitter's ~/.aws gives."""

import sys

import pytest
from shared.paths import TESTS
from shared.runs.cli_fakes import until, write_program
from shared.runs.lab import ENDLESS, ENDLESS_ROUNDS, lab, processes_with  # noqa: F401

# It runs in the submitter's network namespace, and lists its objects in a file.
SERVER = """
import pathlib, sys, time
from shared.strict_s3 import StrictS3
server = StrictS3(address=("10.7.0.1", 5000))
server.objects["rows.jsonl"] = [pathlib.Path(sys.argv[1], "rows.jsonl").read_bytes()]
while True:
    pathlib.Path(sys.argv[1], "objects.new").write_text("\\n".join(list(server.objects)))
    pathlib.Path(sys.argv[1], "objects.new").rename(pathlib.Path(sys.argv[1], "objects"))
    time.sleep(0.1)
"""
# Other keys at each call, which expire soon, so that the controller renews them every few seconds.
PROCESS = """#!/bin/sh
printf '{"Version": 1, "AccessKeyId": "writer", "SecretAccessKey": "secret-%s",
  "SessionToken": "token-%s", "Expiration": "%s"}' $$ $$ "$(date -u -d '40 sec' +%FT%TZ)"
"""


@pytest.mark.slow(reason="it waits for the controller and a node to renew credentials")
def test_a_node_gets_short_keys_and_their_renewals(lab):  # noqa: F811
    lab.add_host("box1", AWS_EC2_METADATA_DISABLED="true")
    lab.spawn("hub", "env", f"PYTHONPATH={TESTS}", sys.executable, "-c", SERVER, str(lab.folder))
    until((lab.folder / "objects").exists, "the S3 server")
    process = write_program(lab.folder / "keys", PROCESS)
    config = f"[default]\ncredential_process = {process}\nendpoint_url = http://10.7.0.1:5000\n"
    (lab.folder / "aws-config").write_text(config)
    lab.env = {name: value for name, value in lab.env.items() if not name.startswith("AWS_")}
    lab.env |= {"AWS_CONFIG_FILE": f"{lab.folder}/aws-config", "AWS_EC2_METADATA_DISABLED": "true"}
    stores = ("--data", "s3://runs/rows.jsonl", "--snapshot-store", "s3://runs/snapshots")
    run = lab.launch(
        "keys",
        "ssh:1xcpu@box1",
        *ENDLESS_ROUNDS,
        *stores,
        "--snapshot-every",
        "30",
        exchange="weights",
    )
    run.wait_for_step(2)

    files = lambda: list(lab.nodes("box1").glob("keys-*/security/renewed-credentials"))  # noqa: E731
    (file,) = run.until(files, "renewed keys")
    first = file.read_text()
    assert "AWS_SESSION_TOKEN=token-" in first and file.stat().st_mode & 0o077 == 0
    assert processes_with("YETO_CREDENTIALS_FILE=" + str(lab.nodes("box1")))
    until(lambda: file.read_text() != first, "the next keys")
    run.until(lambda: "snapshots/" in (lab.folder / "objects").read_text(), "a snapshot's copy")
    assert lab("stop-run", "keys").returncode == 0
    run.expect_end("STOPPED")
    assert lab.is_clean("box1") and not (lab.folder / "box1/.aws").exists()
