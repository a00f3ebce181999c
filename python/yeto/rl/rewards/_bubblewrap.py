# SPDX-License-Identifier: Apache-2.0
"""Starts Python in bubblewrap, and decides what it can see of this machine."""

import json
import os
import shutil
import signal
import site
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from select import POLLIN, poll
from typing import IO, NamedTuple

from yeto.rl.environments._search_path import active_overlay
from yeto.rl.rewards import _syscall_filter

_START_SECONDS = 120
_ISOLATION = """--unshare-user --unshare-pid --unshare-net --unshare-ipc --unshare-uts --uid 65534
    --gid 65534 --cap-drop ALL --hostname sandbox --new-session --die-with-parent --as-pid-1
    --dir /dev --dir /tmp --chdir /tmp""".split()
_VARIABLES = {
    "HOME": "/tmp",
    "PYTHONUTF8": "1",
    "PYTHONHASHSEED": "0",
    "PYTHONINTMAXSTRDIGITS": "0",
    "OMP_NUM_THREADS": "1",
    "MALLOC_ARENA_MAX": "1",  # Otherwise each thread reserves 64 MiB of the address space.
}


class Sandbox(NamedTuple):
    bwrap: subprocess.Popen[bytes]
    pid: int  # Of Python, as this process sees it.

    def send(self, data: bytes) -> None:
        assert self.bwrap.stdin
        self.bwrap.stdin.write(data)

    def expect(self, line: bytes) -> None:
        """Raises OSError with all that was printed, if the output ends without this line."""
        assert self.bwrap.stdout
        if not (printed := _read(self.bwrap.stdout, line)).endswith(line):
            raise OSError(_problem(printed))


@contextmanager
def start_python(arguments: Sequence[str], tmpfs_bytes: int) -> Iterator[Sandbox]:
    """Its root folder is a new tmpfs. It is killed on leaving. Raises OSError."""
    machine = os.uname().machine
    if sys.platform != "linux" or machine not in _syscall_filter.MACHINES:
        raise OSError("it needs Linux on x86-64 or ARM64")
    if not (executable := shutil.which("bwrap")):
        raise OSError("bubblewrap (bwrap) is not installed")
    variables = _VARIABLES | {
        "PYTHONPATH": os.pathsep.join(_package_folders()),
        "LD_LIBRARY_PATH": os.path.join(sys.base_prefix, "lib"),
    }
    command = [executable]
    if _limits_tmpfs(executable):
        command += ["--size", str(tmpfs_bytes), "--tmpfs", "/"]
    command += [*_ISOLATION, *_mounts()]
    for name, value in variables.items():
        command += ["--setenv", name, value]

    with _pipe() as (info, their_info), _pipe() as (their_rules, rules):
        rules.write(_syscall_filter.compiled(machine))
        rules.close()
        command += ["--info-fd", str(their_info.fileno()), "--seccomp", str(their_rules.fileno())]
        with subprocess.Popen(
            [*command, sys.executable, "-B", *arguments],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={},
            pass_fds=[their_info.fileno(), their_rules.fileno()],
        ) as bwrap:
            their_info.close()
            pid = None
            try:
                if not (description := _read(info, b"}\n")):
                    raise OSError(_problem(bwrap.communicate()[0]))
                pid = json.loads(description)["child-pid"]
                yield Sandbox(bwrap, pid)
            finally:
                if bwrap.poll() is None:  # Killing only its child lets it reap that one.
                    with suppress(ProcessLookupError):
                        os.kill(pid or bwrap.pid, signal.SIGKILL)


@contextmanager
def _pipe() -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    read_end, write_end = os.pipe()
    with open(read_end, "rb", buffering=0) as reader, open(write_end, "wb") as writer:
        yield reader, writer


def _read(pipe: IO[bytes], ending: bytes) -> bytes:
    """Up to this ending, or to the end of the pipe."""
    waiting = poll()
    waiting.register(pipe, POLLIN)
    data = b""
    while not data.endswith(ending):
        if not waiting.poll(1000 * _START_SECONDS):
            raise OSError(f"it did not start within {_START_SECONDS} s")
        if not (more := pipe.read(4096)):
            break
        data += more
    return data


def _problem(printed: bytes) -> str:
    return printed.decode(errors="replace").strip()[-300:] or "it ended without a message"


@cache
def _limits_tmpfs(executable: str) -> bool:
    """Older releases, such as that of Ubuntu 22.04, do not."""
    return b"--size" in subprocess.run([executable, "--help"], capture_output=True).stdout


def _package_folders() -> list[str]:
    """Those of --requirements and of `pip install --user`. The rest of PYTHONPATH may hold the
    user's code and data, and stays hidden."""
    folders = [active_overlay(), site.USER_SITE if site.ENABLE_USER_SITE else None]
    return [str(one) for one in folders if one]


def _mounts() -> list[str]:
    """No prefix is shown whole: a virtual environment or /usr/src may hold the user's project."""
    folders = ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/share/zoneinfo"]
    folders += ["/etc/ld.so.cache", "/etc/alternatives"]
    for prefix in (sys.base_prefix, os.path.realpath(sys.base_prefix)):
        folders += [os.path.join(prefix, name) for name in ("lib", "lib64")]
    folders += [os.path.join(sys.prefix, "pyvenv.cfg"), *site.getsitepackages()]
    folders += [one for one in sys.path if one.endswith("/site-packages")]  # By .pth files.
    python = os.path.realpath(sys.executable)
    arguments = []
    for path in dict.fromkeys([*folders, *_package_folders(), python]):
        if os.path.exists(path):
            arguments += ["--ro-bind", path, path]
    if python != sys.executable:
        arguments += ["--symlink", python, sys.executable]
    return arguments
