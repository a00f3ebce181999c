# SPDX-License-Identifier: Apache-2.0
"""A folder in shared memory, through which weights reach an engine on the same machine. Engines map
safetensors files, so they all copy to their GPUs from one set of pages."""

import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from yeto.host import host_bytes
from yeto.learner.log import log

ROOT = Path("/dev/shm")
_HOST_SHARE = 1 / 3  # The rest is for the offloaded trainer and its cuts.
# `read` returns when this process closes the pipe or dies, even by SIGKILL.
_REMOVE_AFTERWARDS = 'trap "" HUP INT TERM; read _; rm -rf "$1"'


@contextmanager
def memory_folder(fallback: Path, size: float) -> Iterator[Path]:
    """A private folder for up to `size` bytes, which is deleted afterwards. If shared memory is too
    small, it is `fallback` on the disk, and that is left as it is."""
    prefix = f"yeto-{hashlib.sha256(bytes(fallback.absolute())).hexdigest()[:16]}-"
    for abandoned in ROOT.glob(f"{prefix}*"):
        shutil.rmtree(abandoned, ignore_errors=True)
    free = shutil.disk_usage(ROOT).free if os.access(ROOT, os.W_OK) else 0
    if size >= (usable := min(free, _HOST_SHARE * host_bytes())):
        log.warning(
            f"new weights reach the engine through the disk, which is slower: they need "
            f"{size / 1e9:.1f} GB of {ROOT}, and {usable / 1e9:.1f} GB can be used"
        )
        yield fallback
        return
    folder = tempfile.mkdtemp(prefix=prefix, dir=ROOT)
    command = ["/bin/sh", "-c", _REMOVE_AFTERWARDS, "yeto-cleanup", folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as cleaner:
        try:
            yield Path(folder)
        finally:
            cleaner.communicate(b"\n")  # A forked child may hold the pipe open too.
