# SPDX-License-Identifier: Apache-2.0
"""An HTTP proxy that knows only CONNECT: connect_proxy.py HOST PORT USER:PASSWORD FOLDER.

It appends each target to FOLDER/targets. While FOLDER/outage has a pattern that matches a file, it
closes every connection.
"""

import base64
import glob
import select
import socket
import socketserver
import sys
from contextlib import suppress
from pathlib import Path


def is_down(folder: Path) -> bool:
    with suppress(FileNotFoundError):
        return bool(glob.glob((folder / "outage").read_text(), recursive=True))
    return False


def serve(host: str, port: int, credentials: str, folder: Path) -> None:
    login = b"Proxy-Authorization: Basic " + base64.b64encode(credentials.encode())

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            head = list(iter(lambda: self.rfile.readline().strip(), b""))
            method, target, _ = head[0].decode().split()
            if method != "CONNECT" or login not in head:
                self.wfile.write(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n")
                return
            with (folder / "targets").open("a") as targets:
                print(target, file=targets)
            name, _, number = target.rpartition(":")
            with suppress(OSError), socket.create_connection((name, int(number))) as far:
                self.wfile.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
                other = {far: self.connection, self.connection: far}
                while not is_down(folder):
                    for source in select.select(list(other), [], [])[0]:
                        if not (data := source.recv(1 << 20)):
                            return
                        other[source].sendall(data)

    with socketserver.ThreadingTCPServer((host, port), Tunnel) as server:
        (folder / "targets").touch()
        server.serve_forever()


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
