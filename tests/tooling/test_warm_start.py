# SPDX-License-Identifier: Apache-2.0
"""A command that the fork server runs behaves as one that starts by itself."""

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest
from shared.engine_envs import LOOPBACK_ONLY
from shared.runs.cli_fakes import is_alive, until
from shared.warm_start.commands import LIGHT

# It runs before the command, in the process that would run that.
REPORT = """
import json, os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: os._exit(81))
facts = dict(
    pid=os.getpid(), is_warm="yeto.learner.cli" in sys.modules, cwd=os.getcwd(),
    color=os.environ["COLOR"], network=os.readlink("/proc/self/ns/net"),
)
print(json.dumps(facts), flush=True)
sys.stdin.readline()
"""


@pytest.fixture
def start(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(REPORT)
    env = os.environ | {"PYTHONPATH": f"{os.environ['PYTHONPATH']}:{tmp_path}", "COLOR": "red"}

    def start():
        command = [*LOOPBACK_ONLY, sys.executable, "-m", "yeto.learner", "--check", "--no-such"]
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        process = subprocess.Popen(command, env=env, cwd=tmp_path, text=True, **pipes)
        return process, json.loads(process.stdout.readline())

    return start


def test_it_has_the_folder_variables_network_and_exit_code_of_the_command(start, tmp_path):
    process, facts = start()
    assert facts["is_warm"] and (facts["cwd"], facts["color"]) == (str(tmp_path), "red")
    assert facts["network"] == os.readlink(f"/proc/{process.pid}/ns/net")
    assert "--no-such" in process.communicate("\n")[1] and process.returncode == 64


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 81), (signal.SIGKILL, -9)])
def test_it_pauses_and_ends_with_the_started_process(start, number, code):
    process, facts = start()
    forked = psutil.Process(facts["pid"])
    process.send_signal(signal.SIGSTOP)
    until(lambda: forked.status() == psutil.STATUS_STOPPED, "the pause")
    process.send_signal(signal.SIGCONT)
    until(lambda: forked.status() != psutil.STATUS_STOPPED, "the end of the pause")
    process.send_signal(number)
    assert process.wait() == code
    until(lambda: not is_alive(forked.pid), "its end")


def test_a_command_with_its_own_version_of_a_library_starts_by_itself(start, tmp_path):
    (tmp_path / "peft.py").touch()
    process, facts = start()
    process.communicate("\n")
    assert (facts["is_warm"], facts["pid"]) == (False, process.pid)


def test_the_server_of_numpy_runs_imports_nothing_that_they_must_do_without():
    code = f"import sys, {', '.join(LIGHT)}\n"
    code += "print(*sys.modules.keys() & {'torch', 'transformers', 'peft', 'matplotlib'})"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "\n"
