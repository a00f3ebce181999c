# SPDX-License-Identifier: Apache-2.0
"""The source with which a new Python confines itself, before inside.py. See chroot.py."""

from __future__ import annotations

import builtins
import ctypes
import io
import os

TYPE_CHECKING = False  # To import typing would slow down each start.
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_PR_SET_PDEATHSIG, _PR_SET_DUMPABLE, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS = 1, 4, 22, 38
_SIGKILL, _SECCOMP_MODE_FILTER, _INSTRUCTION_BYTES = 9, 2, 8
_THREAD_ATTRIBUTES_BYTES, _THREAD_STACK_BYTES = 128, 8 << 20


class _Filter(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))


def enter(root: str, folder: str, user: int, rules: bytes) -> None:
    libc = ctypes.CDLL(None, use_errno=True)

    def prctl(option: int, value: int, address: int = 0) -> None:
        if libc.prctl(option, *map(ctypes.c_ulong, (value, address, 0, 0))):
            raise OSError(ctypes.get_errno(), f"prctl({option}) failed")

    # Otherwise each thread's stack would be as large as that of the main thread.
    attributes = ctypes.create_string_buffer(_THREAD_ATTRIBUTES_BYTES)
    libc.pthread_attr_init(attributes)
    libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(_THREAD_STACK_BYTES))
    libc.pthread_setattr_default_np(attributes)

    os.chroot(root)
    os.chdir(f"{folder}/tmp")
    os.setgroups([])
    os.setresgid(user, user, user)
    os.setresuid(user, user, user)
    try:
        os.chroot("/")
    except PermissionError:
        pass
    else:
        raise OSError("the process has kept root's capabilities")
    prctl(_PR_SET_PDEATHSIG, _SIGKILL)
    prctl(_PR_SET_DUMPABLE, 1)  # The monitor reads its open files in /proc.
    prctl(_PR_SET_NO_NEW_PRIVS, 1)
    program = _Filter(len(rules) // _INSTRUCTION_BYTES, rules)
    prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(program))
    builtins.open = io.open = _OwnDevices(open, folder)
    os.open = _OwnDevices(os.open, folder)


class _OwnDevices:
    """Lets a function open /dev/stdin and the like, although all sandboxes share the root."""

    def __init__(self, function: Callable[..., Any], folder: str) -> None:
        self._function, self._folder = function, folder

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        path = arguments[0] if arguments else None
        if isinstance(path, str | os.PathLike) and str(path).startswith("/dev/"):
            arguments = (f"{self._folder}{path}", *arguments[1:])
        return self._function(*arguments, **keywords)
