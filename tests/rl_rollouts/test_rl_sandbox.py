# SPDX-License-Identifier: Apache-2.0
"""The sandbox for generated programs. Every program here would be harmless without it."""

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from shared.rl.reward_workers import Run

from yeto.errors import YetoError
from yeto.rl.rewards._isolation import mechanism, process
from yeto.rl.rewards.sandbox import run_python

LOOPS = "for _ in range(10**9):\n    pass\n"
ROW = {"prompt": "Add.", "tests": "assert add(1, 2) == 3"}


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


RECURSES = """import functools, sys
sys.setrecursionlimit(10**6)
depth = functools.cache(lambda n: n and 1 + depth(n - 1))
depth(10**5 if sys.version_info < (3, 12) else 100)"""  # Later ones have their own limit.
THREADS = """import threading, time
for _ in range({}):
    threading.Thread(target=time.sleep, args=[{}]).start()"""


@pytest.mark.parametrize(
    ("program", "status", "error"),
    [
        ("bytes(2**30)", "failed", "MemoryError"),
        ("import os; os.fork()", "failed", "PermissionError"),
        ("import subprocess, sys; subprocess.run([sys.executable, '-V'])", "failed", "Permission"),
        (RECURSES, "passed", ""),
        (THREADS.format(4, 0), "passed", ""),
        (THREADS.format(70, 30), "threads", ""),
        ("print('x' * (17 << 20))", "output", ""),
        ("open('a', 'w').write('x'); assert open('a').read() == 'x'", "passed", ""),
        ("for n in range(70): open(str(n), 'wb').write(bytes(2**20))", "files", ""),
        ("for n in range(5000): open(str(n), 'wb')", "files", ""),
    ],
)
def test_limits(program, status, error):
    result = run_python(program)
    assert result.status == status and error in result.stderr


def test_computing_and_sleeping_both_use_up_the_time():
    for program in (LOOPS, "import select; select.select([], [], [], 60)"):
        assert run_python(program, seconds=0.2).status == "time"


@pytest.mark.slow(reason="keeps a core busy")
def test_waiting_for_a_core_does_not_use_up_the_time():
    program = f"""import os, time
os.sched_setaffinity(0, [{min(os.sched_getaffinity(0))}])
end = time.process_time() + 0.4
while time.process_time() < end: pass"""
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda _: run_python(program, seconds=0.8).passed, range(8)))


def test_a_program_sees_no_files_variables_or_network_of_the_run(tmp_path, monkeypatch):
    canary = tmp_path / "canary"
    canary.write_text("secret")
    monkeypatch.setenv("CANARY", "secret")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        program = f"""import os, socket
print(os.path.exists({str(canary)!r}), os.path.exists({__file__!r}), "CANARY" in os.environ)
socket.create_connection({listener.getsockname()})"""
        outside = subprocess.check_output([sys.executable, "-c", program], text=True)
        inside = run_python(program)
    assert outside == "True True True\n"
    assert inside.stdout == "False False False\n" and "PermissionError" in inside.stderr


def test_packages_can_be_imported_but_not_changed(tmp_path, monkeypatch):
    (tmp_path / "required.py").write_text("VALUE = 7")
    monkeypatch.setattr(mechanism, "active_overlay", lambda: tmp_path)
    result = run_python(
        "import numpy, required; print(required.VALUE); open(required.__file__, 'w')"
    )
    assert result.stdout == "7\n" and "Read-only file system" in result.stderr


def test_without_isolation_nothing_runs_but_a_remote_run_can_be_launched(tmp_path, monkeypatch):
    run = Run(names=["code"], row=ROW)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(YetoError, match="not installed") as raised:
        run.check()
    assert raised.value.code == "E_SETUP"

    Path("bwrap").write_text("#!/bin/sh\necho 'bwrap: no namespaces here' >&2; exit 1")
    Path("bwrap").chmod(0o755)
    run.options = replace(run.options, rollout_remote=True)
    assert run.check() == ["reward: code (built in), weight 1"]
    (episode,) = run.score(f"open({str(tmp_path / 'ran')!r}, 'w')")
    assert episode.reward is None and "no namespaces here" in episode.error
    assert not Path("ran").exists()


def test_a_killed_sandbox_is_an_error_and_no_failed_program(monkeypatch):
    def kill(monitor, now):
        monitor._confined.launcher.send_signal(signal.SIGKILL)

    monkeypatch.setattr(process._Monitor, "_check_process", kill)
    with pytest.raises(YetoError, match="killed by signal 9"):
        run_python(LOOPS)


def test_a_script_answers_many_requests_with_new_streams_for_each():
    script = """import os
while True:
    request = receive()
    reopen_streams()
    os.write(1, os.read(0, 99).upper())
    os.close(0)
    send(request[::-1])"""
    with process.start(script, seconds=10) as child:
        for request, text in [(b"ab", "long input"), (b"", "x"), (bytes(3 << 20) + b"!", "")]:
            child.reset_streams(text)
            assert child.ask(request, seconds=5) == request[::-1]
            assert child.output() == (text.upper(), "")
        assert child.wait() == "failed" and "EOFError" in child.output()[1]


@pytest.mark.parametrize(
    ("script", "status"), [("pass", "passed"), ("1 / 0", "failed"), (LOOPS, "time")]
)
def test_a_script_that_reads_no_request_does_not_block_its_caller(script, status):
    with process.start(script, seconds=10) as child, pytest.raises(process.Ended) as raised:
        child.ask(bytes(1 << 20), seconds=0.2)
    assert raised.value.status == status
