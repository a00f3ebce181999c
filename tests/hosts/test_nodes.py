# SPDX-License-Identifier: Apache-2.0
"""Goal: machines that join by a ticket, limits, the control store, and `yeto doctor`.

Method: real processes on this machine; moto for S3.
"""

import json
import subprocess
import venv
from pathlib import Path

import pytest
from shared.runs.cli_fakes import is_alive
from shared.runs.islands import Islands, islands
from shared.runs.lab import ENDLESS, Lab, lab
from shared.s3_server import S3, s3

assert lab and islands and s3  # fixtures


def test_a_machine_joins_by_a_ticket_once_trains_and_leaves(lab: Lab) -> None:
    """S-4, S-5, S-6."""
    run = lab.launch(
        "open", 1, *ENDLESS, "--external-learners", "1", "--syncer-public-addr", "10.7.0.1:4000"
    )
    expired = lab("join", "open", "--issue", "--expires", "0.1").stdout
    ticket, _ = lab("join", "open", "--issue", "--seats=2", "--expires=2h").stdout.split()
    (lab.folder / "ticket").write_text(ticket)
    assert "rows.jsonl" in lab("join", "@ticket", "--dry-run").stdout
    assert lab("join", "@ticket", "--dry-run", "--gpu", "8xb300").returncode == 11
    assert lab.spawn("hub", "curl", "-s", "--noproxy", "*", "http://10.7.0.1:4001").wait() != 0
    assert run.island(1)["state"] == "OPEN"

    own = (f"--data={lab.rows}", "--name=attic", f"--workdir={lab.folder}/guest")
    guest = lab.spawn("hub", lab.native, "join", ticket, "--gpu", "1xcpu", *own)
    run.until(lambda: run.island(1)["participation"], "a push of the guest")
    assert ticket[:40] not in Path(f"/proc/{guest.pid}/cmdline").read_text()
    for word, why in (
        ("@ticket", "already been used"),
        (expired, "expired"),
        (ticket[:-8], "incomplete"),
    ):
        refused = lab("join", word)
        assert refused.returncode == 77 and why in refused.stderr, refused.stderr
    guest.terminate()
    assert guest.wait(120) == 0
    said = lab("logs", "open", "--island=1").stdout
    assert "node name: attic" in said and f"local copy {lab.rows}" in said and lab.rows.exists()
    run.wait_for_step(run.step() + 2)
    run.until(lambda: run.island(1)["state"] == "LEFT", "its status")
    assert lab("stop-run", "open").returncode == 0
    run.expect_end("STOPPED")


@pytest.mark.slow(reason="starts an S3 server and many clients")
def test_down_from_elsewhere_fences_the_controller(islands: Islands, s3: S3) -> None:
    """FB-21, FB-22, R-2, on S3. S-3: its key, which nodes get for the rows, stands nowhere."""
    own = {name: islands.env[name] for name in ("YETO_HOME", "PYTHONPATH")}
    islands.env = s3.environment(**own, YETO_CONTROL_STORE="s3://runs/c")
    assert (
        "has conditional writes"
        in islands("doctor", "--gpu=local:1xcpu", "--store=s3://runs/d").stdout
    )
    run = islands.launch("kept", "local:1xcpu|local:2xcpu", *ENDLESS, "--cache-store=s3://runs/t")
    run.wait_for_step(2)
    assert s3.keys("t"), "the node has reached the store"
    lines = subprocess.run(["ps", "-eww", "-o", "args"], capture_output=True, check=True).stdout
    found = subprocess.run(
        ["grep", "-rlF", "-f-", str(islands.folder)], input=s3.secret.encode(), capture_output=True
    )
    assert s3.secret.encode() not in lines and not found.stdout

    islands.env["YETO_RUNS_DIR"] = str(islands.folder / "elsewhere")
    done = islands("down", "kept")
    assert done.returncode == 0, done.stderr
    run.until(lambda: not is_alive(run.json("controller.json")["pid"]), "the controller's end")
    assert "a newer controller" in (run.folder / "logs/controller.log").read_text()
    assert not any((islands.home / "nodes").iterdir())
    assert run.status()["state"] == "DOWN"
    del islands.env["YETO_RUNS_DIR"]


def test_max_hours_ends_a_run_on_this_machine_too(islands: Islands) -> None:
    """K-8."""
    end = islands.launch("short", 1, *ENDLESS, "--max-hours", "0.0003").wait_for_end()
    assert (end["state"], end["exit"]) == ("STOPPED", 8)


def test_doctor_on_a_bare_machine_names_the_next_command(islands: Islands) -> None:
    """FB-19."""
    venv.create(islands.folder / "bare")
    islands.env |= {"YETO_PYTHON": str(islands.folder / "bare/bin/python"), "PYTHONPATH": ""}
    done = islands("doctor", "--json")
    missing = {
        row["check"]: row for row in json.loads(done.stdout)["rows"] if row["verdict"] != "ok"
    }
    assert done.returncode == 1 and {"training", "plots", "aws", "modal"} <= set(missing)
    assert all(row["next"] for row in missing.values()), missing
