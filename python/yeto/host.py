# SPDX-License-Identifier: Apache-2.0
"""The memory of this machine."""

import os
from pathlib import Path

MEMORY_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def host_bytes() -> int:
    """Its RAM, or the limit of its container if that is less."""
    limits = [Path(name).read_text().strip() for name in MEMORY_LIMITS if os.access(name, os.R_OK)]
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([physical, *(int(limit) for limit in limits if limit.isdigit())])
