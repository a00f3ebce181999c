# SPDX-License-Identifier: Apache-2.0
"""Snapshots up to release 0.5.0 have no --batch-examples, unless it was typed. Their steps may
count packed sequences, and those of weight exchange have a binary cursor. They continue with the
same mean batch, at the same share of the data."""

import json
from collections.abc import Mapping
from typing import Any


def _json_cursor(cursor: str | None) -> dict[str, Any] | None:
    return json.loads(cursor) if cursor and cursor.startswith("{") else None


def upgrade_batch(flags: Mapping[str, Any], state: Mapping[str, Any]) -> dict[str, Any]:
    """The flags of a snapshot with its batch, which is read from its state.json. Of a run that
    exchanges gradients, that has only the micro-batch."""
    size, steps = state.get("bins_per_step"), state.get("steps")
    if flags.get("batch_examples") or not (size and steps) or state.get("exchange") == "gradients":
        return dict(flags)
    cursor = _json_cursor(state.get("cursor"))
    if cursor and not state.get("packs_samples"):
        return {**flags, "batch_examples": size * cursor["order"][2]}
    return {**flags, "batch_tokens": max(1, round(state["tokens"] / steps))}


def upgrade_cursor(cursor: str, fresh: str, trained_examples: float) -> str:
    """`fresh` is the cursor of the island's feed before its first step. `trained_examples` is the
    island's tokens so far over those of a mean example."""
    saved, (size, *share) = _json_cursor(cursor), json.loads(fresh)["order"]
    if saved is None:
        return json.dumps({"order": [size, *share], "done": [[0, round(trained_examples)]]})
    former, *saved_share = saved["order"]
    if former == size:
        return cursor
    done = [[round(position * size / former) for position in pair] for pair in saved["done"]]
    return json.dumps({"order": [size, *saved_share], "done": done})
