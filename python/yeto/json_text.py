# SPDX-License-Identifier: Apache-2.0
"""Parses JSON from files, with the native program's limit on nesting (base/json_text.h)."""

import json
from typing import Any

DEPTH_MAX = 200


def parse_json(text: str | bytes) -> Any:
    """As json.loads, but too much nesting is a ValueError, not a later RecursionError."""
    too_deep = ValueError(f"it is nested too deeply: more than {DEPTH_MAX} levels")
    try:
        value = json.loads(text)
    except RecursionError:
        raise too_deep from None
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        containers = [item for item in level if isinstance(item, dict | list)]
        if not containers:
            return value
        level = [
            item for one in containers for item in (one.values() if isinstance(one, dict) else one)
        ]
    raise too_deep
