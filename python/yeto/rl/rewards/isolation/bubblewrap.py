# SPDX-License-Identifier: Apache-2.0
"""Confines Python with bubblewrap, which needs user namespaces."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO

from yeto.rl.rewards.isolation import mechanism, syscall_filter
from yeto.rl.rewards.isolation.mechanism import Confined, FileUsage

_TMPFS_BYTES = 512 << 20  # It also holds the input, and matters only if the monitor falls behind.
_ISOLATION = """--unshare-user --unshare-pid --unshare-net --unshare-ipc --unshare-uts --uid 65534
    --gid 65534 --cap-drop ALL --hostname sandbox --new-session --die-with-parent --as-pid-1
    --dir /dev --dir /tmp --chdir /tmp""".split()


@contextmanager
def start_python(source: str, arguments: Sequence[str]) -> Iterator[Confined]:
    """Its root folder is a new tmpfs. It is killed on leaving. Raises OSError."""
    if not (executable := shutil.which("bwrap")):
        raise OSError("bwrap is not installed")
    command = [executable]
    if _limits_tmpfs(executable):
        command += ["--size", str(_TMPFS_BYTES), "--tmpfs", "/"]
    command += [*_ISOLATION, *_mounts()]
    for name, value in mechanism.variables(home="/tmp").items():
        command += ["--setenv", name, value]

    with _pipe() as (info, their_info), _pipe() as (their_rules, rules):
        rules.write(syscall_filter.compiled(has_namespaces=True))
        rules.close()
        command += ["--info-fd", str(their_info.fileno()), "--seccomp", str(their_rules.fileno())]
        with subprocess.Popen(
            [*command, sys.executable, "-B", "-c", source, "/dev", *arguments],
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
                if not (description := mechanism.read_until(info, b"}\n")):
                    raise OSError(mechanism.problem_in(bwrap.communicate()[0]))
                pid = json.loads(description)["child-pid"]
                mechanism.expect(bwrap.stdout, b"ready\n")
                root = os.open(f"/proc/{pid}/root", os.O_RDONLY)  # It outlives the process.
                try:
                    yield Confined(bwrap, pid, Path(f"/proc/{pid}/root/dev"), lambda: _usage(root))
                finally:
                    os.close(root)
            finally:
                if bwrap.poll() is None:  # Killing only its child lets it reap that one.
                    with suppress(ProcessLookupError):
                        os.kill(pid or bwrap.pid, signal.SIGKILL)


def _usage(tmpfs: int) -> FileUsage:
    now = os.fstatvfs(tmpfs)
    return FileUsage((now.f_blocks - now.f_bfree) * now.f_frsize, now.f_files - now.f_ffree)


@contextmanager
def _pipe() -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    read_end, write_end = os.pipe()
    with open(read_end, "rb", buffering=0) as reader, open(write_end, "wb") as writer:
        yield reader, writer


@cache
def _limits_tmpfs(executable: str) -> bool:
    """Ubuntu 22.04's bubblewrap does not."""
    return b"--size" in subprocess.run([executable, "--help"], capture_output=True).stdout


def _mounts() -> list[str]:
    folders = ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/share/zoneinfo"]
    folders += ["/etc/ld.so.cache", "/etc/alternatives"]
    for prefix in (sys.base_prefix, os.path.realpath(sys.base_prefix)):
        folders += [os.path.join(prefix, name) for name in ("lib", "lib64")]
    folders += [os.path.join(sys.prefix, "pyvenv.cfg"), *mechanism.installed_packages()]
    python = os.path.realpath(sys.executable)
    arguments = []
    for path in dict.fromkeys([*folders, python]):
        if os.path.exists(path):
            arguments += ["--ro-bind", path, path]
    if python != sys.executable:
        arguments += ["--symlink", python, sys.executable]
    return arguments
