# SPDX-License-Identifier: Apache-2.0
"""The sandbox on the kinds of machines that clouds rent out, and on those where it cannot work."""

import os
import re
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from shared.paths import ROOT
from shared.rl.reward_workers import Run
from shared.runs.cli_fakes import Yeto, write_program

from yeto import preflight
from yeto.errors import YetoError
from yeto.rl.rewards.isolation import process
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
@pytest.mark.release(reason="repeats the sandbox's tests with very slow system calls")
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


def test_a_node_without_a_sandbox_is_unfit_before_it_asks_for_weights(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "_MECHANISMS", {"bubblewrap": process._MECHANISMS["bubblewrap"]})
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(preflight, "hub_weights", lambda *_: None)
    line = """--training-mode=rl --model=org/name --data=p.jsonl --out-dir=out --device=cpu
        --rl-rounds=1 --rollout-engine=hf --role=rollout --verdict=verdict""".split()
    assert preflight.main([*line, "--reward-function=math"]) == 0
    assert preflight.main([*line, "--reward-function=code", "--sandbox-url=${AWAY}"]) == 0
    monkeypatch.delattr(preflight, "hub_weights")
    assert preflight.main([*line, "--reward-function=code"]) == preflight.UNFIT
    assert "bwrap is not installed" in Path("verdict").read_text()


def programs(folder, **scripts):
    """A PATH on which these replace the machine's own programs."""
    (folder / "bin").mkdir(exist_ok=True)
    for name, script in scripts.items():
        write_program(folder / "bin" / name, f"#!/bin/sh\n{script}\n")
    return f"{folder / 'bin'}:{os.environ['PATH']}"


@pytest.mark.parametrize("is_restricted", [True, False])
def test_boot_allows_user_namespaces_for_bubblewrap_alone(tmp_path, is_restricted):
    boot = (ROOT / "src/yeto/fleet/control/boot.cc").read_text()
    script = re.search(r'kBubblewrap = R"sh\((.*?)\)sh";', boot, re.S)[1]
    path = programs(
        tmp_path,
        id="echo 1000",
        sudo='shift; exec "$@"',
        bwrap=f"exit {is_restricted:d}",
        apparmor_parser="cat >profile; exit 1",
    )
    subprocess.run(["sh", "-ec", script], env={"PATH": path}, check=True)
    profile = (
        f"abi <abi/4.0>, profile yeto-bwrap {tmp_path}/bin/bwrap flags=(unconfined) {{ userns, }}\n"
    )
    assert [one.read_text() for one in tmp_path.glob("profile")] == [profile] * is_restricted


RENTED = "--model=qwen3-0.6b --controller=local --syncer-public-addr=syncer.invalid:29400"


@pytest.fixture
def launch(tmp_path):
    """A dry run where bubblewrap fails, and this machine plays every SSH host."""
    yeto = Yeto(os.environ["YETO_BIN"], tmp_path)
    (tmp_path / "model").mkdir()
    (tmp_path / "p.jsonl").write_text("{}\n")

    def launch(flags, user=1000):
        path = programs(
            tmp_path,
            id=f"echo {user}",
            bwrap="echo 'bwrap: no namespaces here' >&2; exit 1",
            ssh='for word; do HOST=$last; last=$word; done; HOST=$HOST exec sh -c "$last"',
        )
        line = "launch --training-mode=rl --data=p.jsonl --dry-run --reward-function=code"
        model = "" if "--model" in flags else "--model=./model"
        return yeto(*f"{line} {model} {flags}".split(), env={"PATH": path})

    return launch


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--gpu=ssh:1xcpu@box1", "box1 cannot run the code reward's sandbox: bwrap: no namespaces"),
        (
            f"--gpu=runpod:1xh100|ssh:1xh100@box1,local:1xcpu {RENTED} --offline",
            "local:1x1xcpu cannot run",
        ),
        ("--gpu=local:1xcpu --sandbox-url=http://me:hunter2@box1/run_code", "E_UNSAFE"),
    ],
    ids=["host", "beside-rented", "password"],
)
def test_launch_refuses_a_machine_that_cannot_confine(launch, flags, message):
    done = launch(flags)
    assert done.returncode != 0 and message in done.stderr, done.stderr
    assert "hunter2" not in done.stderr + done.stdout


def test_launch_asks_fallback_hosts_too(launch, tmp_path):
    programs(tmp_path, uname='[ "$HOST" = box2 ] && echo Darwin || echo Linux')
    done = launch("--gpu=ssh:1xcpu@box1|ssh:1xcpu@box2", user=0)
    assert "box2 cannot run the code reward's sandbox: it does not run Linux" in done.stderr


@pytest.mark.parametrize(
    ("flags", "user"),
    [
        ("--gpu=ssh:1xcpu@box1", 0),
        ("--gpu=ssh:1xcpu@box1 --sandbox-url=http://127.0.0.1:1", 1000),
        (f"--gpu=runpod:1xh100|nebius:1xh100 {RENTED} --offline", 1000),
    ],
    ids=["root", "service", "rented"],
)
def test_launch_accepts_machines_that_have_a_way(launch, flags, user):
    done = launch(flags, user)
    assert done.returncode == 0, done.stderr
