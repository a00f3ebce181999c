# SPDX-License-Identifier: Apache-2.0
"""The processes of one island. A backend that supports several ranks subclasses `Ranks`."""

import os
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from yeto.learner.process.hang_watch import HangWatch, collective_work
from yeto.learner.process.signals import Preempted

# Rank 0 sets this for the ranks that it starts itself.
RANK_STORE = "YETO_RANK_STORE"
# The supervisor of --rl-elastic sets this for the trainer: the descriptor of a socket to it.
SUPERVISOR = "YETO_RL_SUPERVISOR"
_PROBE_BYTES = 16 << 20


class Ranks:
    """An island of one process. All ranks call the same methods in the same order. `values` are
    NumPy arrays or the backend's tensors."""

    rank = 0
    size = 1
    hang_watch: HangWatch | None = None  # It ends with `close`.

    def sum_(self, values: Any) -> None:
        """Adds `values` up over the ranks, in place; all get the same bits."""

    def share(self, value: Any) -> Any:
        """Rank 0's `value`, a plain object, on all ranks."""
        return value

    def first(self, call: Callable[[], Any]) -> Any:
        """What `call` gives on rank 0, on all ranks. If it fails there the others are Preempted:
        rank 0 says why."""
        if self.size == 1:
            return call()
        outcome = None
        if self.rank == 0:
            try:
                outcome = (call(),)
            except BaseException:
                self.share(None)
                raise
        outcome = self.share(outcome)
        if outcome is None:
            raise Preempted
        return outcome[0]

    def copy_(self, values: Any) -> None:
        """Rank 0's `values` on all ranks, in place."""

    def gather(self, value: Any) -> list[Any]:
        """The `value` of each rank."""
        return [value]

    def send(self, values: Any, to: int) -> None:
        """Contiguous values in host memory, for `receive_` of that rank."""
        raise RuntimeError("there is no other rank")

    def receive_(self, values: Any, of: int) -> None:
        """Fills `values` with what that rank has sent."""
        raise RuntimeError("there is no other rank")

    def zeros(self, count: int, device: str) -> Any:
        """Float32 zeros for `sum_`, in the memory of this --device."""
        return np.zeros(count, np.float32)

    @collective_work()
    def bandwidth(self, device: str) -> float | None:
        """All-reduce bandwidth in bytes per second on this --device; None for a single rank."""
        if self.size == 1:
            return None
        values = self.zeros(_PROBE_BYTES // 4, device)
        took = []
        for _ in range(2):  # the first also makes the connections
            begin = time.perf_counter()
            self.sum_(values)
            values[0].item()  # waits for the device
            took.append(time.perf_counter() - begin)
        return _PROBE_BYTES / min(took)

    def apart(self) -> "Ranks":
        """The same ranks for another thread, whose calls have an order of their own."""
        return self

    def close(self, failed: bool) -> None:
        """Waits for the other ranks, or ends them if this one has failed."""


def follows() -> bool:
    """Whether this process is another rank than 0. Known before anything is started."""
    return RANK_STORE in os.environ or int(os.environ.get("RANK", "0")) > 0
