# SPDX-License-Identifier: Apache-2.0
"""Writes logs of coding agents."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any


def item(**payload: Any) -> dict[str, Any]:
    return {"timestamp": "2026-02-03T10:00:00Z", "type": "response_item", "payload": payload}


def says(role: str, text: str) -> dict[str, Any]:
    return item(type="message", role=role, content=[{"type": "text", "text": text}])


def write_log(path: Path, events: list[dict[str, Any]]) -> Path:
    text = "".join(json.dumps(event) + "\n" for event in events)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())
    return path
