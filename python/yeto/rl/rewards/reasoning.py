# SPDX-License-Identifier: Apache-2.0
"""Separates a response's answer from its reasoning. Reward workers import this, so it is light."""

_OPEN, _CLOSE = "<think>", "</think>"


def final_answer(response: str) -> str | None:
    """The text after the reasoning. None if the reasoning was never closed."""
    answer = response.rpartition(_CLOSE)[2]
    return None if _OPEN in answer else answer


def with_tags(text: str, raw: str, context: str, truncated: bool) -> str:
    """The response `text` with all its reasoning tags. They may be special tokens, which only `raw`
    has, and the first may be in the `context` that the response continues."""
    if any(tag in raw and tag not in text for tag in (_OPEN, _CLOSE)):
        text = raw
    # A tag before the context's end begins prefilled reasoning, or is only part of an instruction.
    opened = context.rstrip().endswith(_OPEN) or (truncated and final_answer(context) is None)
    return _OPEN + text if opened else text
