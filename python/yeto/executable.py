# SPDX-License-Identifier: Apache-2.0
"""Finds the native `yeto` program that belongs to this installation."""

import os
import shutil
import sysconfig
from pathlib import Path


def find_executable() -> Path | None:
    """The native executable: next to this interpreter, in the user's scheme, or on PATH."""
    schemes = [sysconfig.get_path("scripts")]
    user_scheme = sysconfig.get_preferred_scheme("user")
    schemes.append(sysconfig.get_path("scripts", scheme=user_scheme))
    # `pip install --target DIR` puts scripts into DIR/bin, beside the package itself.
    schemes.append(str(Path(__file__).resolve().parent.parent / "bin"))
    for folder in schemes:
        candidate = Path(folder) / "yeto"
        if candidate.is_file() and os.access(candidate, os.X_OK):
            return candidate
    found = shutil.which("yeto")
    return Path(found) if found else None
