# SPDX-License-Identifier: Apache-2.0
"""The processes of an island on one machine. Each has a socket to rank 0, which starts them."""

import os
import subprocess
import sys
import threading
from multiprocessing.connection import Client, Listener

from yeto.learner.ranks import RANK_STORE, Ranks


class SocketRanks(Ranks):
    def __init__(self, rank, size, meeting, children=()):
        """`meeting` is rank 0's listener, or for the others its address."""
        self.rank, self.size, self._meeting, self._children = rank, size, meeting, children
        if rank:
            self._peers = {0: Client(meeting)}
            self._peers[0].send(rank)
        else:
            self._peers = {peer.recv(): peer for peer in [meeting.accept() for _ in range(1, size)]}
        self.share(None)  # Nobody connects again before all have connected once.

    def share(self, value):
        if self.rank:
            return self._peers[0].recv()
        for peer in self._peers.values():
            peer.send(value)
        return value

    def gather(self, value):
        if self.rank:
            self._peers[0].send(value)
            return self.share(None)
        return self.share([value, *(self._peers[rank].recv() for rank in range(1, self.size))])

    def sum_(self, values):
        values[...] = sum(self.gather(values))

    def copy_(self, values):
        values[...] = self.share(values)

    def bandwidth(self, device):
        return None

    def apart(self):
        return SocketRanks(self.rank, self.size, self._meeting)

    def close(self, failed):
        for child in self._children:
            if failed:
                child.kill()
            child.wait()


def start(size, arguments):
    if size == 1:
        return Ranks()
    if RANK_STORE in os.environ:
        port, rank = map(int, os.environ[RANK_STORE].split(","))
        threading.Thread(target=_end_with_parent, daemon=True).start()
        sys.stdout = open(os.devnull, "w")
        return SocketRanks(rank, size, ("127.0.0.1", port))
    listener = Listener(("127.0.0.1", 0), backlog=size)
    children = [
        subprocess.Popen(
            [sys.executable, "-m", "yeto.learner", *arguments],
            env=os.environ | {RANK_STORE: f"{listener.address[1]},{rank}"},
            stdin=subprocess.PIPE,
        )
        for rank in range(1, size)
    ]
    return SocketRanks(0, size, listener, children)


def _end_with_parent():
    os.read(0, 1)
    os._exit(70)
