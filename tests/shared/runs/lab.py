# SPDX-License-Identifier: Apache-2.0
"""A submitter and three hosts with a real sshd, each in a network namespace of its own.

The submitter is 10.7.0.1, `box1` to `box3` are .11 to .13. Nothing touches this machine's
network. Without root a user namespace is made first.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from shared.fake_packages import files_of
from shared.runs.cli_fakes import until, write_program
from shared.runs.islands import Islands

ROOT_USER = os.geteuid() == 0
UNSHARE = ["unshare", "-n" if ROOT_USER else "-rn"]
SSHD = "/usr/sbin/sshd"
ENDLESS = ("--epochs=100000", "--controller-poll=1")
ENDLESS_ROUNDS = (*ENDLESS, "--min-round-ms=300")  # For exchange="weights".


def processes_with(text: str) -> list[int]:
    """Those in whose environment it stands."""
    found = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if text.encode() in file.read_bytes():
                found.append(int(file.parent.name))
    return found


def kill_all(text: str) -> None:
    for pid in processes_with(text):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Lab(Islands):
    """`yeto` at the submitter."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
            self.env.pop(name, None)  # The lab cannot reach this machine's proxy.
        self._children: list[subprocess.Popen[bytes]] = []
        self._spaces: dict[str, int] = {}
        self.native = self.program
        self._hold("hub", UNSHARE)
        self.shell("hub", "ip link add lan type bridge; ip addr add 10.7.0.1/24 dev lan")
        self.shell("hub", "ip link set lan up")
        inside = shlex.join([*self.enter("hub"), self.native])
        self.program = str(write_program(folder / "yeto", f'#!/bin/sh\nexec {inside} "$@"\n'))
        self.new_key("login")
        self._let_log_in(self.home)

    def enter(self, space: str) -> list[str]:
        user = [] if ROOT_USER else ["-U", "--preserve-credentials"]
        return ["nsenter", "-t", str(self._spaces[space]), "-n", *user]

    def shell(self, space: str, script: str) -> None:
        subprocess.run([*self.enter(space), "sh", "-ec", script], check=True)

    def spawn(self, space: str, *command: str) -> subprocess.Popen[bytes]:
        env = self.env | {"YETO_HOME": f"{self.home}/"}  # not to be taken for the submitter
        self._children.append(subprocess.Popen([*self.enter(space), *command], env=env))
        return self._children[-1]

    def new_key(self, name: str) -> None:
        (self.folder / name).unlink(missing_ok=True)
        command = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.folder / name)]
        subprocess.run(command, check=True)

    def add_machine(self, name: str) -> None:
        """On the network, but without an sshd."""
        self._hold(name, [*self.enter("hub"), "unshare", "-n"])
        self.shell("hub", f"ip link add {name} type veth peer name eth0 netns {self._spaces[name]}")
        self.shell("hub", f"ip link set {name} master lan up")
        self.shell(name, f"ip addr add 10.7.0.1{name[-1]}/24 dev eth0; ip link set eth0 up")

    def add_host(self, name: str, **variables: str) -> None:
        """It has this yeto on its PATH, unless `variables` say otherwise."""
        self.add_machine(name)
        self.start_sshd(name, name, variables)

    def start_sshd(self, name: str, space: str, variables: dict[str, str], *options: str) -> None:
        home = self.folder / name
        self._let_log_in(home / ".yeto")
        self.new_key(f"{name}.key")
        path = f"{Path(self.native).parent}:/usr/bin:/bin"
        variables = {"HOME": str(home), "PATH": path, "YETO_PYTHON": sys.executable} | variables
        variables.setdefault("PYTHONPATH", self.env.get("PYTHONPATH", ""))
        if kernel := self.env.get("OPENBLAS_CORETYPE"):  # It changes NumPy's rounding.
            variables["OPENBLAS_CORETYPE"] = kernel
        (home / "sshd_config").write_text(
            f"HostKey {home}.key\nAuthorizedKeysFile {self.folder}/login.pub\nPidFile {home}/pid\n"
            "StrictModes no\nLogLevel ERROR\nKexAlgorithms curve25519-sha256\n"
            f"SetEnv {' '.join(f'{key}={value}' for key, value in variables.items())}\n"
        )
        if ROOT_USER:
            Path("/run/sshd").mkdir(exist_ok=True)
        as_user = (
            []
            if ROOT_USER
            else ["unshare", f"--map-user={os.getuid()}", f"--map-group={os.getgid()}"]
        )
        self.spawn(space, *as_user, SSHD, "-Dep2222", *options, "-f", str(home / "sshd_config"))
        until((home / "pid").exists, f"sshd of {name}")

    def nodes(self, host: str) -> Path:
        return self.folder / host / ".yeto" / "nodes"

    def is_clean(self, *hosts: str) -> bool:
        return not any(
            any(self.nodes(host).glob("*")) or processes_with(f"YETO_NODE={self.nodes(host)}")
            for host in hosts
        )

    def close(self) -> None:
        for name in ("YETO_HOME", "YETO_NODE"):
            kill_all(f"{name}={self.folder}/")
        for child in self._children:
            child.kill()
            child.wait()

    def _hold(self, space: str, unshare: list[str]) -> None:
        """A namespace lives as long as a process in it, and this one ends with the tests."""
        command = [*unshare, "sh", "-c", "ip link set lo up && echo up && exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert holder.stdout and holder.stdout.readline(), "these tests need network namespaces"
        self._children.append(holder)
        self._spaces[space] = holder.pid

    def _let_log_in(self, home: Path) -> None:
        home.mkdir(parents=True)
        (home / "ssh_config").write_text(
            f"IdentityFile {self.folder}/login\nPort 2222\n"
            "Host box1\n  HostName 10.7.0.11\nHost box2\n  HostName 10.7.0.12\n"
            "Host box3\n  HostName 10.7.0.13\n"
        )


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    for program in ("unshare", "nsenter", "ip", "ssh-keygen", SSHD, "rsync", "curl"):
        assert shutil.which(program), f"{program} is not installed; run scripts/setup test"
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode != 0:
        pytest.skip("this user may not create network namespaces")
    made = Lab(tmp_path)
    yield made
    made.close()


def without_yeto(lab: Lab) -> dict[str, str]:
    """Variables of a host that has Python and the libraries only."""
    packages = lab.folder / "packages"
    packages.mkdir()
    for one in Path(sysconfig.get_path("purelib")).iterdir():
        if not one.name.startswith(("yeto", "pip")):
            (packages / one.name).symlink_to(one)
    if not (packages / "triton").exists():  # The set-up has removed it, but pip would miss it.
        for name, text in files_of("triton", "3.9.0").items():
            if ".dist-info/" in name:
                (packages / name).parent.mkdir(exist_ok=True)
                (packages / name).write_text(text)
    modules = f"{packages}{os.pathsep}{lab.env['PYTHONPATH']}"
    path = f"{sys.base_prefix}/bin:/usr/bin:/bin"
    return {"PATH": path, "PYTHONPATH": modules, "PIP_NO_INDEX": "1"}
