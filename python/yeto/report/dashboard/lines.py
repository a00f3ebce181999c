# SPDX-License-Identifier: Apache-2.0
"""Checks the values in the lines of a run's JSON Lines files."""

from collections.abc import Iterable
from typing import Any

from yeto.json_text import LINE_BYTES_MAX as LINE_BYTES_MAX
from yeto.json_text import Line as Line
from yeto.json_text import LineFile as LineFile
from yeto.json_text import Take as Take

_ISLANDS_MAX = 4096
_NUMBERS = (float, int)


def number(value: Any) -> float | None:
    """None for all but a number that is small enough to be summed."""
    return value if type(value) in _NUMBERS and -1e30 < value < 1e30 else None


def numbers(line: Line, keys: Iterable[str]) -> dict[str, float]:
    """The members with these keys that are a `number`."""
    return {
        key: value
        for key in keys
        if type(value := line.get(key, "")) in _NUMBERS and -1e30 < value < 1e30
    }


def required(value: Any) -> float:
    if (found := number(value)) is None:
        raise ValueError("not a number")
    return found


def island_id(value: Any) -> int:
    if type(value) is not int or not 0 <= value < _ISLANDS_MAX:
        raise ValueError("not an island")
    return value


def text(value: Any, length_max: int = 300) -> str:
    if not isinstance(value, str):
        return ""
    return value if len(value) <= length_max else value[:length_max] + "…"
