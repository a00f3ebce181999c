# SPDX-License-Identifier: Apache-2.0
"""A stand-in for a file system without flock."""

import subprocess
from pathlib import Path

SOURCE = """
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int flock(int file, int operation) {
  char link[64], path[4096] = "";
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  if (readlink(link, path, sizeof path - 1) < 0 || strstr(path, FOLDER) != path)
    return syscall(SYS_flock, file, operation);
  errno = 524;
  return -1;
}
"""


def without_flock(folder: Path) -> dict[str, str]:
    """The environment variables with which flock fails below `folder`, as on a Cray's homes."""
    library = str(folder / "no_flock.so")
    command = ["cc", "-shared", "-fPIC", f'-DFOLDER="{folder}"', "-o", library, "-xc", "-"]
    subprocess.run(command, input=SOURCE, text=True, check=True)
    return {"LD_PRELOAD": library}
