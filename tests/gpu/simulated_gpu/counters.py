# SPDX-License-Identifier: Apache-2.0
"""The device's memory, and what is counted while it works."""

import sys
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from shared.host_device import HostDevice

gpu = HostDevice("cuda", dlpack_type=2, total=0)


@dataclass
class Counts:
    calls: Counter = field(default_factory=Counter)  # By operator, without views and allocations.
    syncs: Counter = field(default_factory=Counter)  # Waits for the device, by file and line.
    moved: Counter = field(default_factory=Counter)  # Bytes of operands and results, by operator.
    to_device: int = 0  # Bytes.
    to_host: int = 0
    largest_mask: int = 0  # Entries of the largest attention mask.
    tokens: int = 0  # Rows that were looked up in embeddings.
    peak: int = 0  # Bytes of tensors.
    resident: int = 0  # The same at the end.


counts = Counts()


@contextmanager
def counted():
    """Gives a dict that gets the `Counts` of the block when it ends."""
    counts.__init__()
    gpu.peak, result = gpu.used, {}
    yield result
    result.update(vars(counts), peak=gpu.peak, resident=gpu.used)
    counts.__init__()


def count_call(name, tensors):
    counts.calls[name] += 1
    counts.moved[name] += sum([one.nbytes for one in tensors])


def count_sync(*_args):
    frame = sys._getframe(1)
    while frame.f_globals["__name__"].startswith(("torch", "simulated_gpu")):
        frame = frame.f_back
    counts.syncs[f"{Path(*Path(frame.f_code.co_filename).parts[-2:])}:{frame.f_lineno}"] += 1
