# SPDX-License-Identifier: Apache-2.0
"""The processes of one island. They compute each step together and hold the same adapter.

`--ranks N` starts them: the process that was called is rank 0 and starts the others with its own
arguments. Under torchrun, which starts them all, nothing is started here. A rank that loses rank 0
ends by itself; one that loses another fails in the next sum.
"""

import copy
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch

from yeto.learner.signals import Preempted

# Rank 0 may wait for the syncer for as long as it likes, and the others wait for rank 0.
_PATIENCE = timedelta(days=30)
_STORE = "YETO_RANK_STORE"
_LOST = 70
_PROBE_BYTES = 16 << 20


class Ranks:
    """An island of one process; `Group` is one of several. All ranks call the same methods in the
    same order."""

    rank = 0
    size = 1

    def sum_(self, values: torch.Tensor) -> None:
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

    def copy_(self, values: torch.Tensor) -> None:
        """Rank 0's `values` on all ranks, in place."""

    def gather(self, value: Any) -> list[Any]:
        """The `value` of each rank."""
        return [value]

    def send(self, values: torch.Tensor, to: int) -> None:
        """Contiguous values in host memory, for `receive_` of that rank."""
        raise RuntimeError("there is no other rank")

    def receive_(self, values: torch.Tensor, of: int) -> None:
        """Fills `values` with what that rank has sent."""
        raise RuntimeError("there is no other rank")

    def bandwidth(self, device: str) -> float | None:
        """Bytes a second that a sum over all ranks takes in, as gradients are summed on `device`
        (auto, cpu or cuda); None for a rank that is alone."""
        if self.size == 1:
            return None
        on_card = device != "cpu" and torch.cuda.is_available()
        values = torch.zeros(_PROBE_BYTES // 4, device="cuda" if on_card else "cpu")
        took = []
        for _ in range(2):  # the first also makes the connections
            begin = time.perf_counter()
            self.sum_(values)
            values[0].item()  # a card works apart from this thread
            took.append(time.perf_counter() - begin)
        return _PROBE_BYTES / min(took)

    def apart(self) -> "Ranks":
        """The same ranks for another thread, whose calls have an order of their own."""
        return self

    def close(self, failed: bool) -> None:
        """Waits for the other ranks, or ends them if this one has failed."""


class Group(Ranks):
    """Ranks of torch.distributed: gloo for the CPU and for objects, nccl for sums on devices."""

    def __init__(self, children: Sequence["subprocess.Popen[bytes]"], **where: Any) -> None:
        from torch import distributed

        backend = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"
        distributed.init_process_group(backend, timeout=_PATIENCE, **where)
        self._dist = distributed
        self._group: Any = None  # all ranks
        self._children = children
        self.rank = distributed.get_rank()
        self.size = distributed.get_world_size()

    def sum_(self, values: torch.Tensor) -> None:
        self._dist.all_reduce(values, group=self._group)

    def share(self, value: Any) -> Any:
        box = [value]
        self._dist.broadcast_object_list(box, src=0, group=self._group, device=torch.device("cpu"))
        return box[0]

    def copy_(self, values: torch.Tensor) -> None:
        self._dist.broadcast(values, src=0, group=self._group)

    def gather(self, value: Any) -> list[Any]:
        values = [None] * self.size
        self._dist.all_gather_object(values, value, group=self._group)
        return values

    def send(self, values: torch.Tensor, to: int) -> None:
        if values.numel():
            self._dist.send(values, dst=to, group=self._group)

    def receive_(self, values: torch.Tensor, of: int) -> None:
        if values.numel():
            self._dist.recv(values, src=of, group=self._group)

    def apart(self) -> Ranks:
        other = copy.copy(self)
        other._group = self._dist.new_group(backend="gloo", timeout=_PATIENCE)
        return other

    def close(self, failed: bool) -> None:
        for child in self._children:
            if failed:
                child.kill()
            child.wait()
        if not failed:
            self._dist.destroy_process_group()


def follows() -> bool:
    """Whether this process is another rank than 0. Known before anything is started."""
    return _STORE in os.environ or int(os.environ.get("RANK", "0")) > 0


def start(ranks: int, arguments: Sequence[str], seat: int = 0) -> Ranks:
    """This process's place among `ranks`. `arguments` are those of this process, for the others.
    Islands that share a machine take its cards in the order of their seats."""
    first_card = int(os.environ.get("YETO_FIRST_CARD", seat * ranks))  # a node shares none
    if _STORE in os.environ:
        return _join_parent(ranks, first_card)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:  # torchrun has started us
        choose_card(int(os.environ.get("LOCAL_RANK", "0")))
        return _quiet(Group([]))
    choose_card(first_card)
    if ranks == 1:
        return Ranks()
    from torch.distributed import TCPStore

    store = TCPStore("127.0.0.1", 0, ranks, is_master=True, wait_for_workers=False)
    children = []
    for rank in range(1, ranks):
        command = [sys.executable, "-m", "yeto.learner", *arguments]
        place = {_STORE: f"{store.port},{rank}"}
        # The pipe ends with this process, however it ends, and a child that sees it ends too.
        children.append(
            subprocess.Popen(command, env={**os.environ, **place}, stdin=subprocess.PIPE)
        )
    return Group(children, store=store, rank=0, world_size=ranks)


def _join_parent(ranks: int, first_card: int) -> Ranks:
    from torch.distributed import TCPStore

    port, rank = map(int, os.environ[_STORE].split(","))
    threading.Thread(target=_end_with_parent, name="parent", daemon=True).start()
    choose_card(first_card + rank)
    store = TCPStore("127.0.0.1", port, ranks, is_master=False)
    return _quiet(Group([], store=store, rank=rank, world_size=ranks))


def _end_with_parent() -> None:
    os.read(0, 1)  # not sys.stdin: Python aborts at its end if a thread holds that file's lock
    os._exit(_LOST)


def choose_card(index: int) -> None:
    """The CUDA device of this process, if there is any; after the last comes the first again."""
    if torch.cuda.is_available():
        torch.cuda.set_device(index % torch.cuda.device_count())


def _quiet(group: Group) -> Group:
    """One log for an island: that of rank 0. Errors of the others still show."""
    if group.rank != 0:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")
    return group
