# SPDX-License-Identifier: Apache-2.0
"""Puts an overlay, the folder with the packages of --requirements, on a process's search paths."""

import os
from collections.abc import Mapping
from pathlib import Path

OVERLAYS = "user-packages"  # Their folder in $YETO_HOME/environments.


def active_overlay(variables: Mapping[str, str] = os.environ) -> Path | None:
    entries = variables.get("PYTHONPATH", "").split(os.pathsep)
    return next(map(Path, filter(_is_in_overlay, entries)), None)


def with_overlay(variables: Mapping[str, str], overlay: Path | None) -> dict[str, str]:
    """The environment variables of a process that sees this overlay and no other."""
    result = dict(variables)
    for name, below in (("PYTHONPATH", ""), ("PATH", "bin")):
        before = result.pop(name).split(os.pathsep) if result.get(name) else []
        entries = [str(overlay / below)] if overlay else []
        entries += [entry for entry in before if not _is_in_overlay(entry)]
        if entries:
            result[name] = os.pathsep.join(entries)
    return result


def _is_in_overlay(entry: str) -> bool:
    return f"/environments/{OVERLAYS}/" in entry
