# SPDX-License-Identifier: Apache-2.0
"""A stand-in for a file system without flock."""

import subprocess
from pathlib import Path

SOURCE = "#include <errno.h>\nint flock(int file, int operation) { errno = 524; return -1; }\n"


def without_flock(folder: Path) -> dict[str, str]:
    """The environment variables with which every call fails, as on a Cray's compute nodes."""
    library = str(folder / "no_flock.so")
    command = ["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"]
    subprocess.run(command, input=SOURCE, text=True, check=True)
    return {"LD_PRELOAD": library}
