# SPDX-License-Identifier: Apache-2.0
"""Compares the results of sharded and unsharded islands."""

import math
from pathlib import Path

import torch

from shared.training.scripted_island import flags
from yeto.learner.snapshots.snapshot import State, newest

FULL = ["--tuning", "full", "--inner-lr", "0.001"]


def line(model: Path, data: Path, out: Path, ranks: int, size: int, *more: str) -> list[str]:
    """Steps of ranks × size rows, which for 4 of the 13 rows leaves some ranks without any in the
    last step of a pass."""
    shard = ["--ranks", str(ranks), *(["--shard", "fsdp"] if ranks > 1 else [])]
    return flags(model, data, out, "--micro-batch-size", str(size), *shard, *more)


def last_state(out: Path) -> State:
    found, skipped = newest(out / "snapshots")
    assert found is not None and not skipped
    return found.load()


def apart(a: dict[str, torch.Tensor], b: dict[str, torch.Tensor]) -> float:
    """The distance of all values together, in relation to their length."""
    assert a.keys() == b.keys()
    difference = sum(float((a[key] - b[key]).double().square().sum()) for key in a)
    return math.sqrt(difference / sum(float(a[key].double().square().sum()) for key in a))
