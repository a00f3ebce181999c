# SPDX-License-Identifier: Apache-2.0
"""Confines Python without namespaces: by chroot, a user ID of its own, and seccomp.

It needs root with the capabilities that Docker grants by default. Unlike Landlock, it also works
under gVisor, and hides which files exist.
"""

import ctypes
import errno
import os
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from yeto.rl.rewards.isolation import chroot_tree, mechanism, syscall_filter
from yeto.rl.rewards.isolation.inside import STACK_BYTES
from yeto.rl.rewards.isolation.mechanism import Confined, FileUsage

_USERS = range(61184, 65520)  # By systemd's convention, no account has these.
_ENTER = Path(__file__).with_name("enter_chroot.py")
# Under gVisor, a stack cannot grow beyond the limit with which its program was started.
_WITH_STACK = ("/bin/sh", "-c", f'ulimit -s {STACK_BYTES >> 10}; unset PWD; exec "$@"', "sh")
_FILES_COUNTED_MAX = 10_000
_UNCOUNTABLE = FileUsage(sys.maxsize, sys.maxsize)


@contextmanager
def start_python(source: str, arguments: Sequence[str]) -> Iterator[Confined]:
    """It can write only to a new folder. It is killed on leaving. Raises OSError."""
    if os.geteuid() != 0:
        raise OSError("it needs root")
    rules, root = syscall_filter.compiled(has_namespaces=False), chroot_tree.root()
    with _unused_user() as user, _own_folder(root / f"run/{user}", user) as folder:
        inside = f"/run/{user}"
        enter = f"{_ENTER.read_text()}\nenter({str(root)!a}, {inside!a}, {user}, {rules!a})"
        whole = f"exec({enter!a}, {{'__name__': 'chroot'}})\n{source}"
        with subprocess.Popen(
            [*_WITH_STACK, sys.executable, "-B", "-c", whole, f"{inside}/dev", *arguments],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=folder / "tmp",
            env=mechanism.variables(home=f"{inside}/tmp"),
            start_new_session=True,
        ) as python:
            try:
                mechanism.expect(python.stdout, b"ready\n")
                os.kill(python.pid, 0)  # Without the right to kill it, no time limit would hold.
                yield Confined(
                    python, python.pid, folder / "dev", lambda: _usage(folder, python.pid, user)
                )
            finally:
                python.kill()


@contextmanager
def _unused_user() -> Iterator[int]:
    """An abstract socket is the lock, because it needs no file and ends with its process."""
    with socket.socket(socket.AF_UNIX) as lock:
        for user in _USERS:
            try:
                lock.bind(f"\0yeto-sandbox-{user}")
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                yield user
                return
    raise OSError(f"{len(_USERS)} sandboxes are running already")


@contextmanager
def _own_folder(folder: Path, user: int) -> Iterator[Path]:
    chroot_tree.remove(folder)  # Of a process that was killed.
    try:
        for path, owner in ((folder, 0), (folder / "dev", 0), (folder / "tmp", user)):
            path.mkdir()
            path.chmod(0o750)
            os.chown(path, owner, user)
        yield folder
    finally:
        chroot_tree.remove(folder)


def _usage(folder: Path, pid: int, user: int) -> FileUsage:
    sizes, folders = _deleted_files(pid, user), [str(folder)]
    while folders and len(sizes) < _FILES_COUNTED_MAX:
        try:
            with os.scandir(folders.pop()) as entries:
                for entry in entries:
                    with suppress(FileNotFoundError):
                        found = entry.stat(follow_symlinks=False)
                        if stat.S_ISDIR(found.st_mode):
                            folders.append(entry.path)
                        sizes[found.st_ino] = 512 * found.st_blocks
        except (FileNotFoundError, NotADirectoryError):
            pass
        except OSError as error:
            if error.errno not in (errno.ENAMETOOLONG, errno.EACCES):
                raise
            return _UNCOUNTABLE
    return FileUsage(sum(sizes.values()), len(sizes))


def _deleted_files(pid: int, user: int) -> dict[int, int]:
    """The bytes, by inode, of the files that the process has deleted but keeps open."""
    sizes = {}
    with _reading_as(user), suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):
                found = os.stat(f"/proc/{pid}/fd/{name}")
                if found.st_nlink == 0 and found.st_uid == user:
                    sizes[found.st_ino] = 512 * found.st_blocks
    return sizes


@contextmanager
def _reading_as(user: int) -> Iterator[None]:
    """For this thread. In Docker, root may not look into the /proc of another user's process."""
    libc = ctypes.CDLL(None)
    libc.setfsgid(user)
    libc.setfsuid(user)
    try:
        yield
    finally:
        libc.setfsuid(os.geteuid())
        libc.setfsgid(os.getegid())
