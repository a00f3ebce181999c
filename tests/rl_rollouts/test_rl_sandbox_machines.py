# SPDX-License-Identifier: Apache-2.0
"""The sandbox on the kinds of machines that clouds rent out, and on those where it cannot work."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from shared.paths import ROOT
from shared.rl.reward_workers import Run

from yeto.errors import YetoError
from yeto.rl.rewards._isolation import process
from yeto.rl.rewards.sandbox import run_python

LOOPS = "for _ in range(10**9):\n    pass\n"
ROW = {"prompt": "Add.", "tests": "assert add(1, 2) == 3"}
NEEDS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="chroot needs root")
CHROOT_TESTS = [sys.executable, "-m", "pytest", "-q", "--noconftest", "-k", "chroot"]
CHROOT_TESTS += [str(Path(__file__).with_name("test_rl_sandbox.py"))]
DOCKER_CAPABILITIES = """chown dac_override fowner fsetid kill setgid setuid setpcap
    net_bind_service net_raw sys_chroot mknod audit_write setfcap""".split()
GRADES = """from shared.rl.reward_workers import Run
from yeto.rl.rewards.sandbox import run_python
run = Run(names=["code"], row={"prompt": "Add.", "tests": "assert add(1, 2) == 3"})
print(run.rewards("def add(a, b): return a + b", "def add(a, b): return a"))
print(run_python("import numpy, os; print(numpy.ones(3).sum(), os.getcwd()[:5])").stdout)"""


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_container(*command, **options):
    """As in Docker: root with few capabilities, in a namespace that forbids further ones."""
    script = 'echo; read _; exec sh -ec "$0" sh "$@"'
    kept = ",".join(f"+{name}" for name in DOCKER_CAPABILITIES)
    limited = f"""echo 0 >/proc/sys/user/max_user_namespaces
        exec setpriv --bounding-set=-all,{kept} "$@" """
    with subprocess.Popen(
        ["unshare", "--user", "sh", "-c", script, limited, *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        **options,
    ) as container:
        assert container.stdout.readline() == "\n"
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{container.pid}/{name}").write_text("0 0 65536")
        printed = container.communicate("\n")[0]
    assert container.returncode == 0, printed
    return printed


@NEEDS_ROOT
@pytest.mark.slow(reason="links all installed packages")
def test_a_container_without_user_namespaces_grades_with_default_flags(tmp_path):
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests"), "YETO_HOME": str(tmp_path / "home")}
    printed = in_container(sys.executable, "-c", GRADES, env=env)
    assert printed.splitlines()[-3:] == ["[1.0, 0.0]", "3.0 /run/", ""]
    (scratch,) = tmp_path.glob("home/cache/sandbox/root-*/run")
    assert not list(scratch.iterdir())


@NEEDS_ROOT
@pytest.mark.slow(reason="repeats the sandbox's tests")
def test_all_guarantees_hold_in_a_container_without_user_namespaces():
    assert "skipped" not in in_container(*CHROOT_TESTS, cwd=ROOT)


@NEEDS_ROOT
@pytest.mark.slow(reason="repeats the sandbox's tests")
def test_all_guarantees_hold_under_gvisor(tmp_path):
    runsc = ["runsc", f"--root={tmp_path}", "--network=none", "--ignore-cgroups", "do"]
    done = subprocess.run([*runsc, *CHROOT_TESTS], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0 and "skipped" not in done.stdout, done.stdout + done.stderr


def test_without_isolation_nothing_runs_but_a_remote_run_can_be_launched(tmp_path, monkeypatch):
    run = Run(names=["code"], row=ROW)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("YETO_HOME", os.devnull)  # Root cannot make the folder for chroot there.
    monkeypatch.setattr(process, "_failed", set())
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
