# SPDX-License-Identifier: Apache-2.0
"""Reads the JSON Lines files of a run, and formats its durations."""

from pathlib import Path
from typing import Any

from yeto.json_text import LineFile, parse_json


def read_metrics(path: Path) -> list[dict[str, Any]]:
    """The objects of a metrics file or tape; a missing file is empty, a torn line is left out."""
    return [line for line in LineFile(path, parse_json).read_all() if isinstance(line, dict)]


def clock_text(seconds: float) -> str:
    whole = max(0, round(seconds))
    hours, rest = divmod(whole, 3600)
    text = f"{rest // 60:02d}:{rest % 60:02d}"
    return f"{hours}:{text}" if hours else text
