# SPDX-License-Identifier: Apache-2.0
"""Lists the sockets on which processes listen, without connecting to any."""

import ipaddress
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import psutil


@dataclass(frozen=True)
class Listener:
    command: str
    host: str
    port: int

    @property
    def is_loopback(self) -> bool:
        return ipaddress.ip_address(self.host.removeprefix("::ffff:")).is_loopback


def listening_sockets(pids: Iterable[int]) -> set[Listener]:
    """The listening TCP sockets and unconnected UDP sockets of these processes and of all their
    descendants. A process that has ended has none."""
    processes = set()
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            processes |= {process, *process.children(recursive=True)}
    found = set()
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            command = " ".join(process.cmdline()[:4])
            sockets = process.net_connections("inet")
            found |= {Listener(command, *one.laddr) for one in sockets if not one.raddr}
    return found
