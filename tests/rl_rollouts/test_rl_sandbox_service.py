# SPDX-License-Identifier: Apache-2.0
"""--sandbox-url, against a stand-in for SandboxFusion."""

import base64
from dataclasses import replace

import pytest
from shared.rl.reward_workers import Run
from shared.rl.sandbox_service import sandbox_service

from yeto.errors import YetoError
from yeto.rl.rewards.isolation import service
from yeto.rl.rewards.sandbox import Result, run_python

ADD = "def add(a, b):\n    return a + b\n"
ROW = {"prompt": "Add.", "tests": "assert add(1, 2) == 3"}
NO_PYTHON = {"status": "Finished", "return_code": 127, "stdout": "", "stderr": "python: not found"}


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(service, "_RETRY_SECONDS", (0, 0))
    with sandbox_service() as server:
        service.configure(server.url)
        yield server
    service.configure(None)


@pytest.mark.parametrize("has_files", [True, False])
def test_run_python_means_the_same_in_the_service(server, has_files):
    server.has_files = has_files
    echo = "import sys; print(input() + 'é'); print('careful', file=sys.stderr)"
    assert run_python(echo, stdin="a\n") == Result("passed", "aé\n", "careful\n")
    assert run_python(ADD, tests=ROW["tests"]).passed
    assert "AssertionError" in run_python(ADD, tests="assert add(1, 2) == 4").stderr
    assert run_python("import os; os._exit(0)", tests="pass").status == "failed"
    assert run_python("print('x' * (17 << 20))").status == "output"
    assert server.calls == [("/run_code", None)] * 5


@pytest.mark.slow(reason="waits for the service's time limit")
def test_a_slow_program_is_no_failure_of_the_service(server):
    assert run_python("import time; time.sleep(60)", seconds=0.1).status == "time"


@pytest.mark.parametrize(
    ("fault", "message", "calls"),
    [
        ((504, {}), "status 504", 3),
        ((401, {}), "status 401", 1),
        ((302, {}), "status 302", 1),
        ((200, {"status": "SandboxError", "run_result": None}), "SandboxError", 3),
        ((200, {"status": "Failed", "run_result": NO_PYTHON}), "did not run the program", 3),
        ((200, ["hello"]), "not that of SandboxFusion", 1),
    ],
)
def test_a_failure_of_the_service_is_an_error_and_no_result(server, fault, message, calls):
    server.fault = lambda request: fault
    with pytest.raises(YetoError, match=message):
        run_python(ADD)
    assert len(server.calls) == calls


def test_a_short_outage_is_bridged(server):
    server.fault = lambda request: (503, {}) if len(server.calls) == 1 else None
    assert run_python(ADD).passed


def test_a_failure_loses_the_episode_and_shows_no_credentials(server, monkeypatch, capfd):
    monkeypatch.setenv("SERVICE", server.url.replace("//", "//me:hunter%402@") + "/v1?key=sesame")
    flags = ["--sandbox-url=${SERVICE}", "--reward-env=SERVICE"]
    run = Run(names=["code"], flags=flags, row=ROW)
    server.fault = lambda request: (403, {}) if "unlucky" in str(request) else None
    right, wrong, lost = run.score(ADD, ADD.replace("+", "-"), f"{ADD}# unlucky")
    assert (right.reward, wrong.reward, lost.reward) == (1, 0, None)
    assert "status 403" in lost.error
    login = "Basic " + base64.b64encode(b"me:hunter@2").decode()
    assert set(server.calls) == {("/v1?key=sesame", login)}
    shown = lost.error + "".join(capfd.readouterr()) + str(run.check()) + str(run.options)
    assert "hunter" not in shown and "sesame" not in shown


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("http://me:hunter2@127.0.0.1/run_code", "holds a password or key"),
        ("http://127.0.0.1/run_code?token=hunter2", "holds a password or key"),
        ("http://127.0.0.1/run_code?token=${HOME}", "uses the variable HOME"),
        ("127.0.0.1:8080", "not a valid http or https URL"),
    ],
)
def test_a_bad_url_is_refused(server, url, message):
    with pytest.raises(YetoError, match=message) as raised:
        Run(names=["code"], flags=[f"--sandbox-url={url}"], row=ROW).check()
    assert "hunter2" not in str(raised.value)


def test_launch_tries_the_service_also_for_other_machines(server, caplog):
    run = Run(names=["math"], flags=[f"--sandbox-url={server.url}"])
    server.fault = lambda request: (503, {})
    with pytest.raises(YetoError, match="status 503"):
        run.check()
    run.options = replace(run.options, rollout_remote=True)
    run.check()
    assert "an island that cannot reach it either" in caplog.text
    server.fault = lambda request: (404, {})
    with pytest.raises(YetoError, match="status 404"):
        run.check()
    run.options = replace(run.options, code_host="rented")
    with pytest.raises(YetoError, match="rented machines cannot reach"):
        run.check()
