# SPDX-License-Identifier: Apache-2.0
"""Runs a command where only loopback exists, and reports each packet that any process sends there.

Every address is routed to loopback, so an attempt to connect shows whichever language makes it.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress

_SETUP = """set -e
ip link set lo up
ip route add local 0.0.0.0/0 dev lo
ip -6 route add local ::/0 dev lo 2>/dev/null || true
[ ! -e /etc/resolv.conf ] || mount --bind "$0" /etc/resolv.conf
exec "$@"
"""
_ALL_PROTOCOLS = 3


def record(command, **options):
    """The command's `exit`, `stdout` and `stderr`, and where its `packets` went."""
    with tempfile.NamedTemporaryFile("w", buffering=1) as resolver:
        resolver.write("nameserver 127.0.0.1\n")
        alone = ["unshare", "-nm" if os.geteuid() == 0 else "-rnm", "sh", "-c", _SETUP]
        line = [*alone, resolver.name, sys.executable, __file__, *command]
        return json.loads(subprocess.check_output(line, stdin=subprocess.DEVNULL, **options))


def _destination(packet):
    if packet[0] >> 4 != 4:
        return "IPv6"
    return f"{socket.inet_ntoa(packet[16:20])}:{int.from_bytes(packet[22:24], 'big')}"


if __name__ == "__main__":
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS)) as tap:
        done = subprocess.run(sys.argv[1:], capture_output=True, text=True, timeout=900)
        packets = set()
        with suppress(BlockingIOError):
            while True:
                packets.add(_destination(tap.recv(64, socket.MSG_DONTWAIT)))
    found = {"exit": done.returncode, "stdout": done.stdout, "stderr": done.stderr}
    print(json.dumps(found | {"packets": sorted(packets)}))
