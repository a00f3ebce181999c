# SPDX-License-Identifier: Apache-2.0
"""Builds messages, and turns rows into samples."""

from typing import Any

from yeto.text.sample import Encoder, Result, Sample


def says(content: str, **more: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": content, **more}


def call(name: str = "sky", **arguments: Any) -> dict[str, Any]:
    return {"name": name, "arguments": arguments}


def single(made: Encoder, row: dict[str, Any]) -> tuple[Result, Sample]:
    (result,) = made.encode([row])
    assert result.dropped is None, result.dropped
    (sample,) = result.samples
    return result, sample
