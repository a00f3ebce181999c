# SPDX-License-Identifier: Apache-2.0
"""The files that earlier releases wrote, from the archives in tests/compat."""

import atexit
import shutil
import tempfile
from functools import cache
from pathlib import Path

from shared.paths import TESTS


@cache
def stored_files(release: str) -> Path:
    """Unpacks the archive once per process. Copy what a test changes."""
    folder = Path(tempfile.mkdtemp(prefix=f"yeto-{release}-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    shutil.unpack_archive(TESTS / "compat" / release / "frozen.tar.xz", folder)
    return folder
