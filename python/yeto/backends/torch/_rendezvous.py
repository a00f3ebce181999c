# SPDX-License-Identifier: Apache-2.0
"""Where an island's ranks listen. None of their sockets authenticates its peers.

As a program, this is torchrun with a store that listens only on `--master-addr`.
"""

import os
import socket
import sys

from torch.distributed import TCPStore

LOOPBACK = "127.0.0.1"


def serve_store(host: str = LOOPBACK, port: int = 0) -> TCPStore:
    """Starts the ranks' store on this address. PyTorch's own server would listen on all addresses,
    whatever host it is given. While the result is alive, a rendezvous of this process on its port
    shares this server."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, port), family=family)
    return TCPStore(
        host,
        listener.getsockname()[1],
        is_master=True,
        wait_for_workers=False,
        multi_tenant=True,
        master_listen_fd=listener.detach(),
    )


def keep_collectives_on_loopback() -> None:
    """For ranks that are all on this machine. Gloo, NCCL and HCCL would otherwise listen on a
    network interface, such as the one that a cluster's profile names."""
    for library in ("GLOO", "NCCL", "HCCL"):
        os.environ[f"{library}_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"


def _torchrun() -> None:
    from torch.distributed import run

    arguments = run.parse_args(sys.argv[1:])
    is_first = arguments.node_rank == 0
    store = serve_store(arguments.master_addr, arguments.master_port) if is_first else None
    run.run(arguments)
    del store


if __name__ == "__main__":
    _torchrun()
