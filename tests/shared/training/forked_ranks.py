# SPDX-License-Identifier: Apache-2.0
"""Runs code on several ranks, each in a forked process."""

import os
import socket
import traceback
from collections.abc import Callable
from typing import Any

from shared.torch_threads import schedule_as_batch
from shared.training.snapshots import island
from yeto.backends.torch import distributed
from yeto.learner.ranks import Ranks


def together(line: list[str], ranks: int, end: int = 0) -> list[int]:
    """The exit codes of an island whose ranks were started as torchrun does it."""
    return codes(begun(line, ranks, end))


def codes(pids: list[int]) -> list[int]:
    return [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]


def begun(line: list[str], ranks: int, end: int = 0) -> list[int]:
    """The processes of such an island."""
    return forked(ranks, lambda rank: island(line, end=end if rank == 0 else 0, keep=100))


def on_ranks(ranks: int, call: Callable[[Ranks], Any]) -> list[int]:
    """The exit codes of ranks that each make this call; 1 where it raises."""

    def main(_: int) -> int:
        try:
            group = distributed.start(ranks, [])
            call(group)
            group.gather(None)
        except BaseException:
            traceback.print_exc()
            return 1
        return 0

    return codes(forked(ranks, main))


def forked(ranks: int, main: Callable[[int], int]) -> list[int]:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": str(ranks)}
    pids = []
    for rank in range(ranks):
        pid = os.fork()
        if pid == 0:
            schedule_as_batch()
            os.environ.update(place, RANK=str(rank), LOCAL_RANK=str(rank))
            os._exit(main(rank))
        pids.append(pid)
    return pids
