# SPDX-License-Identifier: Apache-2.0
"""Lists the sockets on which processes listen, without connecting to any."""

import ipaddress
import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil


@dataclass(frozen=True)
class Listener:
    command: str
    host: str
    port: int

    @property
    def is_loopback(self) -> bool:
        address = ipaddress.ip_address(self.host)
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _listeners_of(process: psutil.Process) -> Iterator[Listener]:
    """psutil would miss the sockets of a process in another network namespace."""
    folder, files = Path(f"/proc/{process.pid}"), set()
    for descriptor in (folder / "fd").iterdir():
        with suppress(FileNotFoundError):
            files.add(os.readlink(descriptor))
    for table in ("tcp", "udp", "tcp6", "udp6"):
        for line in (folder / "net" / table).read_text().splitlines()[1:]:
            _, local, remote, *_, inode = line.split()[:10]
            if remote.endswith(":0000") and f"socket:[{inode}]" in files:
                host, port = local.split(":")
                words = [int(host[at : at + 8], 16) for at in range(0, len(host), 8)]
                address = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
                yield Listener(" ".join(process.cmdline()[:4]), str(address), int(port, 16))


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
        with suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
            found.update(_listeners_of(process))
    return found
