# SPDX-License-Identifier: Apache-2.0
"""The memory and cores of this machine, and the lifetime of a child process."""

import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path

MEMORY_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def exit_with_parent(code: int, clean_up: Callable[[], None] = lambda: None) -> None:
    """Ends this process when its stdin closes, which is a pipe from its parent."""

    def watch() -> None:
        os.read(0, 1)  # not sys.stdin: Python aborts at its end if a thread holds that file's lock
        clean_up()
        os._exit(code)

    threading.Thread(target=watch, name="parent", daemon=True).start()


def host_bytes() -> int:
    """Its RAM, or the limit of its container if that is less."""
    limits = [Path(name).read_text().strip() for name in MEMORY_LIMITS if os.access(name, os.R_OK)]
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([physical, *(int(limit) for limit in limits if limit.isdigit())])


def host_cores() -> int:
    """Those that this process may use."""
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
