# SPDX-License-Identifier: Apache-2.0
"""What all ways to confine a process share: what it may see, and how its start is awaited."""

import os
import site
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from select import POLLIN, poll
from typing import IO, NamedTuple

from yeto.environments._search_path import active_overlay

_START_SECONDS = 120
_VARIABLES = {
    "PYTHONUTF8": "1",
    "PYTHONHASHSEED": "0",
    "PYTHONINTMAXSTRDIGITS": "0",
    "OMP_NUM_THREADS": "1",
    "MALLOC_ARENA_MAX": "1",  # Otherwise each thread reserves 64 MiB of the address space.
}


class FileUsage(NamedTuple):
    size_bytes: int
    files: int


class Confined(NamedTuple):
    """A Python that has printed its line "ready"."""

    launcher: subprocess.Popen[bytes]  # It has Python's pipes, and ends with it.
    pid: int  # Of Python, as this process sees it.
    devices: Path  # The empty folder that is its /dev.
    file_usage: Callable[[], FileUsage]  # Of all that it can write to, with `devices`.


def variables(home: str) -> dict[str, str]:
    return _VARIABLES | {
        "HOME": home,
        "TMPDIR": home,
        "PYTHONPATH": os.pathsep.join(_package_folders()),
        "LD_LIBRARY_PATH": os.path.join(sys.base_prefix, "lib"),
    }


def _package_folders() -> list[str]:
    """Those of --requirements and of `pip install --user`. The rest of PYTHONPATH may hold the
    user's code and data, and stays hidden."""
    folders = [active_overlay(), site.USER_SITE if site.ENABLE_USER_SITE else None]
    return [str(one) for one in folders if one]


def installed_packages() -> list[str]:
    """No prefix is shown whole: a virtual environment or /usr/src may hold the user's project."""
    added = [one for one in sys.path if one.endswith("/site-packages")]  # By .pth files.
    return [*site.getsitepackages(), *added, *_package_folders()]


def expect(pipe: IO[bytes] | None, ending: bytes) -> None:
    """Raises OSError with all that was printed, if the output ends without this."""
    if not (printed := read_until(pipe, ending)).endswith(ending):
        raise OSError(problem_in(printed))


def read_until(pipe: IO[bytes] | None, ending: bytes) -> bytes:
    """Up to this ending and no further, or to the end of the pipe."""
    assert pipe
    waiting = poll()
    waiting.register(pipe, POLLIN)
    data = b""
    while not data.endswith(ending):
        if not waiting.poll(1000 * _START_SECONDS):
            raise OSError(f"it did not start within {_START_SECONDS} s")
        if not (more := pipe.read(1)):
            break
        data += more
    return data


def problem_in(printed: bytes) -> str:
    return printed.decode(errors="replace").strip()[-300:] or "it ended without a message"
