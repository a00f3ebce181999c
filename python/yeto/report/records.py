# SPDX-License-Identifier: Apache-2.0
"""Reads the JSON Lines files of a run, and formats its durations."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from yeto.json_text import LineFile, parse_json

# How the syncer begins a line with an island's metrics.
_METRIC = re.compile(
    r'{"ts":([\d.]+),(?:"seq":\d+,"term":\d+,)?"event":"metric","seat":(\d+),"data":{"ts":([\d.]+),'
)


def read_metrics(path: Path, parse: Callable[[str], Any] = parse_json) -> list[dict[str, Any]]:
    """The objects of a metrics file or tape; a missing file is empty, a torn line is left out."""
    return [line for line in LineFile(path, parse).read_all() if isinstance(line, dict)]


def tape_parser(is_known: Callable[[int, float], bool]) -> Callable[[str], Any]:
    """Most of a tape repeats the islands' own files. This parser gives no `data` for the metrics
    whose island and time the caller knows from there."""

    def parse(text: str) -> Any:
        start = _METRIC.match(text)
        if start and is_known(island := int(start[2]), float(start[3])):
            return {"ts": float(start[1]), "event": "metric", "seat": island, "data": None}
        return parse_json(text)

    return parse


def clock_text(seconds: float) -> str:
    whole = max(0, round(seconds))
    hours, rest = divmod(whole, 3600)
    text = f"{rest // 60:02d}:{rest % 60:02d}"
    return f"{hours}:{text}" if hours else text
