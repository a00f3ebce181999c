# SPDX-License-Identifier: Apache-2.0
"""The processes of one island. They compute each step together and hold the same adapter.

`--ranks N` starts them: the process that was called is rank 0 and starts the others with its own
arguments. Under torchrun, which starts them all, nothing is started here. A rank that loses rank 0
ends by itself, and rank 0 ends the island when it loses another.
"""

import copy
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch

from yeto.backends.torch._rendezvous import LOOPBACK, keep_collectives_on_loopback, serve_store
from yeto.backends.torch.devices import available_kind, device_kind
from yeto.host import exit_with_parent
from yeto.learner.process.hang_watch import HangWatch, collective_work
from yeto.learner.process.signals import PREEMPTED
from yeto.learner.ranks import RANK_STORE, Ranks

# Rank 0 may wait for the syncer for as long as it likes, and the others wait for rank 0. It is
# `HangWatch` that notices a hanging collective.
PATIENCE = timedelta(days=30)
_LOST = 70
# For rank 0 to report an error that all ranks have, or to notice the loss by itself.
_LOST_RANK_WAIT_S = 10


class Group(Ranks):
    """Ranks of torch.distributed: gloo for host memory and objects, and the device's backend on the
    selected device. With `on_hang`, a `HangWatch` runs from before the ranks connect."""

    def __init__(
        self,
        children: Sequence["subprocess.Popen[bytes]"],
        device: str = "auto",
        on_hang: Callable[[], None] | None = None,
        **where: Any,
    ) -> None:
        from torch import distributed

        self._dist = distributed
        self._group: Any = None  # all ranks
        self._children = children
        self._closed = threading.Event()
        for rank, child in enumerate(children, 1):
            threading.Thread(target=self._watch, args=(rank, child), daemon=True).start()
        kind = device_kind(device)
        if on_hang:
            self.hang_watch = _watch_for_hangs(on_hang, kind.is_host, **where)
        backend = kind.collectives if kind.is_host else f"cpu:gloo,{kind.name}:{kind.collectives}"
        with collective_work():  # From PyTorch 2.15 on, NCCL connects here. Subgroups keep its GPU.
            distributed.init_process_group(
                backend, timeout=PATIENCE, device_id=kind.group_device(), **where
            )
        self.rank = distributed.get_rank()
        self.size = distributed.get_world_size()

    def _watch(self, rank: int, child: "subprocess.Popen[bytes]") -> None:
        """Devices do not notice that a peer has died, and would wait for it without end."""
        if child.wait() in (0, PREEMPTED) or self._closed.wait(_LOST_RANK_WAIT_S):
            return
        lost = f"rank {rank} has exited with code {child.returncode}, so the island ends"
        os.write(2, f"error: {lost}\n".encode())
        os._exit(child.returncode if child.returncode > 0 else _LOST)  # The others follow.

    @collective_work()
    def sum_(self, values: Any) -> None:
        self._dist.all_reduce(torch.as_tensor(values), group=self._group)

    @collective_work()
    def share(self, value: Any) -> Any:
        box = [value]
        self._dist.broadcast_object_list(box, src=0, group=self._group, device=torch.device("cpu"))
        return box[0]

    @collective_work()
    def copy_(self, values: Any) -> None:
        self._dist.broadcast(torch.as_tensor(values), src=0, group=self._group)

    @collective_work()
    def gather(self, value: Any) -> list[Any]:
        values = [None] * self.size
        self._dist.all_gather_object(values, value, group=self._group)
        return values

    @collective_work()
    def send(self, values: Any, to: int) -> None:
        if (values := torch.as_tensor(values)).numel():
            self._dist.send(values, dst=to, group=self._group)

    @collective_work()
    def receive_(self, values: Any, of: int) -> None:
        if (values := torch.as_tensor(values)).numel():
            self._dist.recv(values, src=of, group=self._group)

    def zeros(self, count: int, device: str) -> torch.Tensor:
        kind = device_kind(device)
        return torch.zeros(count, device=kind.name if kind.available() else "cpu")

    @collective_work()
    def apart(self) -> Ranks:
        other = copy.copy(self)
        other._group = self._dist.new_group(backend="gloo", timeout=PATIENCE)
        return other

    def close(self, failed: bool) -> None:
        self._closed.set()
        if self.hang_watch:
            self.hang_watch.close()
        for child in self._children:
            if failed:
                child.kill()
            child.wait()
        if not failed:
            self._dist.destroy_process_group()


def _watch_for_hangs(
    on_hang: Callable[[], None], on_cpu: bool, store: Any, rank: int, world_size: int
) -> HangWatch:
    """Returns once all ranks have started, because one that is late would look like a hang."""
    store.set(f"yeto/started/{rank}", "")
    store.wait([f"yeto/started/{one}" for one in range(world_size)], PATIENCE)
    # A connection of its own, because a hanging rank may block the group's.
    own = torch.distributed.TCPStore(store.host, store.port, wait_for_workers=False)
    return HangWatch(rank, partial(own.add, "yeto/moves"), on_cpu, on_hang)


def start_alone(device: str) -> None:
    """Creates a process group of one rank if there is none, for frameworks that always need one."""
    if not torch.distributed.is_initialized():
        Group([], device, store=torch.distributed.HashStore(), rank=0, world_size=1)


def start(
    ranks: int,
    arguments: Sequence[str],
    seat: int = 0,
    device: str = "auto",
    on_hang: Callable[[], None] | None = None,
) -> Ranks:
    """This process's place among `ranks`. `arguments` are those of this process, for the others.
    Islands that share a machine take its cards in the order of their seats."""
    first_card = int(os.environ.get("YETO_FIRST_CARD", seat * ranks))  # a node shares none
    if _is_on_one_machine():
        keep_collectives_on_loopback()
    if RANK_STORE in os.environ:
        return _join_parent(ranks, first_card, device, on_hang)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:  # torchrun has started us
        choose_card(int(os.environ.get("LOCAL_RANK", "0")), device)
        store, rank, size = next(torch.distributed.rendezvous("env://", timeout=PATIENCE))
        return _quiet(Group([], device, on_hang, store=store, rank=rank, world_size=size))
    choose_card(first_card, device)
    if ranks == 1:
        return Ranks()
    store = serve_store()
    children = []
    for rank in range(1, ranks):
        command = [sys.executable, "-m", "yeto.learner", *arguments]
        place = {RANK_STORE: f"{store.port},{rank}"}
        # The pipe ends with this process, however it ends, and a child that sees it ends too.
        children.append(
            subprocess.Popen(command, env={**os.environ, **place}, stdin=subprocess.PIPE)
        )
    return Group(children, device, on_hang, store=store, rank=0, world_size=ranks)


def _is_on_one_machine() -> bool:
    size = os.environ.get("WORLD_SIZE", "1")
    all_are_local = size == os.environ.get("LOCAL_WORLD_SIZE", "1")
    return all_are_local or os.environ.get("MASTER_ADDR") == LOOPBACK


def _join_parent(
    ranks: int, first_card: int, device: str, on_hang: Callable[[], None] | None
) -> Ranks:
    from torch.distributed import TCPStore

    port, rank = map(int, os.environ[RANK_STORE].split(","))
    end_with_parent()
    choose_card(first_card + rank, device)
    store = TCPStore(LOOPBACK, port, ranks, is_master=False)
    return _quiet(Group([], device, on_hang, store=store, rank=rank, world_size=ranks))


def end_with_parent() -> None:
    exit_with_parent(_LOST)


def choose_card(index: int, device: str = "auto") -> None:
    """Selects the device of this process, of the kind that --device names."""
    available_kind(device).select(index)


def _quiet(group: Group) -> Group:
    """One log for an island: that of rank 0. Errors of the others still show."""
    if group.rank != 0:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")
    return group
