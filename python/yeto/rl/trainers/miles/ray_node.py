# SPDX-License-Identifier: Apache-2.0
"""`python -m ...ray_node FOLDER ARGUMENTS` is `ray start` on free ports. When its input closes,
which it also does if the parent is killed, it kills Ray's processes and deletes the folder."""

import contextlib
import shutil
import sys

import psutil

from yeto.host import exit_with_parent

_PORTS = ("min-worker", "max-worker", "dashboard-agent-listen")


def _stop_ray(folder: str) -> None:
    shutil.rmtree(folder, ignore_errors=True)  # Ray may end this process when it misses a child.
    while children := psutil.Process().children(recursive=True):
        for child in children:
            with contextlib.suppress(psutil.Error):
                child.kill()
        if psutil.wait_procs(psutil.Process().children(), timeout=5)[1]:
            break
    shutil.rmtree(folder, ignore_errors=True)


def main(folder: str, *arguments: str) -> None:
    exit_with_parent(0, lambda: _stop_ray(folder))
    from ray._private import ray_constants, services
    from ray._private.node import Node
    from ray.scripts.scripts import start

    # Even without dashboard and usage statistics, these two ask the clouds' metadata servers or
    # open a port that nothing needs.
    Node.start_api_server = Node.start_ray_client_server = lambda *_, **__: None
    if not ray_constants.ENABLE_RAY_CLUSTER:  # On loopback, Ray would refuse a second node.
        ray_constants.ENABLE_RAY_CLUSTER = True
        services.get_node_ip_address = lambda address=None: "127.0.0.1"
    ports = [f"--{name}-port=0" for name in _PORTS]
    # Ray makes its folder writable for everybody, so that lies inside the private one.
    start([*arguments, *ports, f"--temp-dir={folder}/ray", "--no-monitor", "--block"])


if __name__ == "__main__":
    main(*sys.argv[1:])
