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
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch

from yeto.backends.torch.devices import device_kind
from yeto.learner.ranks import RANK_STORE, Ranks

# Rank 0 may wait for the syncer for as long as it likes, and the others wait for rank 0.
_PATIENCE = timedelta(days=30)
_LOST = 70


class Group(Ranks):
    """Ranks of torch.distributed: gloo for host memory and objects, and the device's backend."""

    def __init__(self, children: Sequence["subprocess.Popen[bytes]"], **where: Any) -> None:
        from torch import distributed

        kind = device_kind()
        backend = kind.collectives if kind.is_host else f"cpu:gloo,{kind.name}:{kind.collectives}"
        distributed.init_process_group(backend, timeout=_PATIENCE, **where)
        self._dist = distributed
        self._group: Any = None  # all ranks
        self._children = children
        self.rank = distributed.get_rank()
        self.size = distributed.get_world_size()

    def sum_(self, values: Any) -> None:
        self._dist.all_reduce(torch.as_tensor(values), group=self._group)

    def share(self, value: Any) -> Any:
        box = [value]
        self._dist.broadcast_object_list(box, src=0, group=self._group, device=torch.device("cpu"))
        return box[0]

    def copy_(self, values: Any) -> None:
        self._dist.broadcast(torch.as_tensor(values), src=0, group=self._group)

    def gather(self, value: Any) -> list[Any]:
        values = [None] * self.size
        self._dist.all_gather_object(values, value, group=self._group)
        return values

    def send(self, values: Any, to: int) -> None:
        if (values := torch.as_tensor(values)).numel():
            self._dist.send(values, dst=to, group=self._group)

    def receive_(self, values: Any, of: int) -> None:
        if (values := torch.as_tensor(values)).numel():
            self._dist.recv(values, src=of, group=self._group)

    def zeros(self, count: int, device: str) -> torch.Tensor:
        kind = device_kind(device)
        return torch.zeros(count, device=kind.name if kind.available() else "cpu")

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


def start(ranks: int, arguments: Sequence[str], seat: int = 0) -> Ranks:
    """This process's place among `ranks`. `arguments` are those of this process, for the others.
    Islands that share a machine take its cards in the order of their seats."""
    first_card = int(os.environ.get("YETO_FIRST_CARD", seat * ranks))  # a node shares none
    if RANK_STORE in os.environ:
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
        place = {RANK_STORE: f"{store.port},{rank}"}
        # The pipe ends with this process, however it ends, and a child that sees it ends too.
        children.append(
            subprocess.Popen(command, env={**os.environ, **place}, stdin=subprocess.PIPE)
        )
    return Group(children, store=store, rank=0, world_size=ranks)


def _join_parent(ranks: int, first_card: int) -> Ranks:
    from torch.distributed import TCPStore

    port, rank = map(int, os.environ[RANK_STORE].split(","))
    end_with_parent()
    choose_card(first_card + rank)
    store = TCPStore("127.0.0.1", port, ranks, is_master=False)
    return _quiet(Group([], store=store, rank=rank, world_size=ranks))


def end_with_parent() -> None:
    """Ends this process when its stdin closes, which is a pipe from its parent."""
    threading.Thread(target=_await_end_of_stdin, name="parent", daemon=True).start()


def _await_end_of_stdin() -> None:
    os.read(0, 1)  # not sys.stdin: Python aborts at its end if a thread holds that file's lock
    os._exit(_LOST)


def choose_card(index: int) -> None:
    """Selects the device of this process."""
    device_kind().select(index)


def _quiet(group: Group) -> Group:
    """One log for an island: that of rank 0. Errors of the others still show."""
    if group.rank != 0:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")
    return group
