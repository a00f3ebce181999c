# SPDX-License-Identifier: Apache-2.0
"""Kills the processes of a run, and checks how it ends."""

import contextlib
import os
import signal
import subprocess

from shared.runs.cli_fakes import LIMIT_S, is_alive, until
from shared.runs.islands import RunOf
from shared.runs.lab import processes_with

WEIGHTS = "adapter_model.safetensors"


def codes(status):
    return [problem["code"] for problem in status["problems"]]


def kill(pids):
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    until(lambda: not any(map(is_alive, pids)), "the processes are gone")


@contextlib.contextmanager
def waiting(tool, *flags, name="job"):
    """Yields the process of `launch --wait`, and its run."""
    log = tool.folder / "job.log"
    with log.open("w") as out:
        process = subprocess.Popen(
            [tool.program, "launch", "--wait", *flags], env=tool.env, cwd=tool.folder,
            stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True,
        )  # fmt: skip
    try:
        until(lambda: "next:" in log.read_text() or process.poll() is not None, "a run", LIMIT_S)
        assert "next:" in log.read_text()
        yield process, RunOf(tool, name, tool.folder / "out")
    finally:
        process.kill()
        process.wait()
        print(log.read_text())


def frozen_attempt(run, attempt):
    """Waits for that attempt of island 0, and stops it while it still imports its libraries."""

    def started():
        first = (run.json("state.json").get("islands") or [{}])[0]
        return first.get("attempt") == attempt and first["pid"]

    pid = run.until(started, f"attempt {attempt}")
    os.kill(pid, signal.SIGSTOP)
    return pid


def processes_of(tool):
    return processes_with(f"YETO_HOME={tool.home}\0")


def terminate_all(tool):
    for pid in processes_of(tool):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def expect_clean_stop(process, run):
    code = process.wait(LIMIT_S)
    status = run.status()
    assert code == (12 if "worse_than_base" in codes(status) else 0)
    assert (status["state"], status["exit"], status["error"]) == ("STOPPED", code, None)
    # A tiny model may overfit, and its responses are cut off. A signal leaves no time to evaluate.
    assert set(codes(status)) <= {"worse_than_base", "rl_responses", "no_final_evaluation"}
    assert run.islands("verify", str(run.output)).returncode == 0
    assert "error" not in (run.islands.folder / "job.log").read_text().lower()
