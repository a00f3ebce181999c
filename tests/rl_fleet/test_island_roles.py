# SPDX-License-Identifier: Apache-2.0
"""Rollout islands beside a real trainer: one as a process of the controller, one behind a node.

For a stand-in program, the test writes their specs into a run's record and resumes it.
"""

import json
import os
import signal
import sys

import pytest
from shared.runs.cli_fakes import is_alive, write_program
from shared.runs.islands import Islands, islands

assert islands  # fixture

# It reports its pid and environment, and sends heartbeats until it gets SIGUSR1.
ROLLOUT = """
import os, pathlib, signal, sys, time

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
signal.signal(signal.SIGUSR1, lambda *_: time.sleep(3600))
seat = dict(word.partition("=")[::2] for word in sys.argv[1:])["--seat"]
pathlib.Path(__file__).with_name(f"pid-{seat}").write_text(str(os.getpid()))
print("environment:", os.environ["OWN_ENVIRONMENT"])
while True:
    pathlib.Path(os.environ["YETO_HEARTBEAT_FILE"]).touch()
    time.sleep(0.1)
"""


@pytest.mark.slow(reason="waits for several restarts")
def test_rollout_islands_are_watched_restarted_and_ended_with_the_run(islands: Islands) -> None:
    fleet = "local:1xcpu,local:1xcpu,local:1xcpu|local:2xcpu"
    flags = ("--stall-timeout=8", "--lease-ms=8000", "--controller-poll=1", "--start-quorum=1")
    run = islands.launch(
        "roles", fleet, "--epochs=100000", "--min-round-ms=500", *flags, exchange="weights"
    )
    assert islands("down", "roles").returncode == 0
    script = write_program(islands.folder / "rollout.py", ROLLOUT)
    python = f'#!/bin/sh\nOWN_ENVIRONMENT=engine exec {sys.executable} "$@"\n'
    record = run.json("run.json")
    for island in record["islands"][1:]:
        island["spec"] |= {
            "role": "rollout",
            "program": [str(script)],
            "python": str(write_program(islands.folder / "python", python)),
            "heartbeat": "file",
        }
    (run.folder / "resumed.json").write_text(json.dumps(record))
    resumed = islands("launch", "--resume-run", "roles")
    assert resumed.returncode == 0, resumed.stderr

    run.until(lambda: run.json("state.json")["islands"], "the new controller")
    newest = {1: "", 2: ""}

    def next_process(seat: int) -> int:
        def new_pid() -> str | None:
            state = run.json("state.json")
            assert state["state"] != "FAILED", state["error"]
            file = islands.folder / f"pid-{seat}"
            is_running = state["islands"][seat]["state"] == "RUNNING" and file.exists()
            return pid if is_running and (pid := file.read_text()) != newest[seat] else None

        newest[seat] = run.until(new_pid, f"a new process of island {seat}")
        return int(newest[seat])

    for fault in (signal.SIGKILL, signal.SIGUSR1):
        for seat in newest:
            os.kill(next_process(seat), fault)
    pids = [next_process(seat) for seat in newest]
    run.wait_for_step(2)  # The syncer waits for the one trainer only.
    assert [seat["seat"] for seat in run.json("status.json")["seats"]] == [0]
    assert [row["state"] for row in run.status()["islands"]][1:] == ["RUNNING"] * 2

    assert islands("stop-run", "roles").returncode == 0
    run.expect_end("STOPPED")
    assert [row["state"] for row in run.json("state.json")["islands"]] == ["DONE"] * 3
    assert not any(map(is_alive, pids))
    assert (run.output / "adapter_model.safetensors").exists()
    log = (run.folder / "logs" / "controller.log").read_text()
    for seat in (1, 2):
        assert f"island {seat}: terminate: no heartbeat for 8 s" in log
        assert "environment: engine" in islands("logs", "roles", f"--island={seat}").stdout
