# SPDX-License-Identifier: Apache-2.0
"""Passes each stand-in to the fork server of its environment, or closes its connection to decline.

Arguments: the listening socket, and the folders that hold the packages of environments.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from select import select

SERVERS_MAX = 7  # Most have about 0.5 GB. The one that was used longest ago ends.
READ_AT_IMPORT = (
    "HF_", "TORCH_", "ATEN_", "LD_", "MALLOC_", "XDG_CACHE", "SGLANG_", "PYTHONHASHSEED",
    "PYTHONWARNINGS", "PYTHONHOME", "OPENBLAS_CORETYPE",
)  # fmt: skip
EXCEPTIONS = (
    "HF_HUB_OFFLINE", "HF_HUB_DISABLE_PROGRESS_BARS", "SGLANG_RUN_ID",
    "SGLANG_EXTERNAL_MODEL_PACKAGE",
)  # fmt: skip
SETTINGS = dict.fromkeys(
    ["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "HF_HUB_DISABLE_PROGRESS_BARS"], "1"
)
PACKAGE_FOLDERS = tuple(sys.argv[2:])


def is_read_at_import(name, value, has_packages):
    if name == "LD_PRELOAD" and "libgomp" in value:  # vLLM adds it, for several threads.
        return False
    if name == "TRITON_INTERPRET":  # Only other environments have Triton.
        return has_packages
    return name.startswith(READ_AT_IMPORT) and name not in EXCEPTIONS


def server_variables(request):
    """None if they name a test's own folder or service, so that no other test would need them."""
    path = [one for one in request["path"] if one.startswith(PACKAGE_FOLDERS)]
    own = {k: v for k, v in request["env"].items() if is_read_at_import(k, v, bool(path))}
    changed = [value for name, value in own.items() if value != os.environ.get(name)]
    if any(one.startswith((tempfile.gettempdir(), "http", "hf_")) for one in changed):
        return None
    # An ssh host has none of this machine's variables, and shares its servers all the same.
    others = {k: v for k, v in os.environ.items() if k != "TRITON_INTERPRET"}
    return others | own | SETTINGS | {"PYTHONPATH": os.pathsep.join(dict.fromkeys(path))}


def start_server(variables, request):
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-Pu", Path(__file__).with_name("server.py")]
        subprocess.Popen([*command, *request["libraries"]], env=variables, stdin=theirs)
    return ours


def dispatch(client, servers):
    text = client.recv(1 << 20)
    request = json.loads(text)
    if request["prefix"] != sys.prefix or not (variables := server_variables(request)):
        return
    key = json.dumps([variables, request["libraries"]], sort_keys=True)
    servers[key] = servers.pop(key, None) or start_server(variables, request)
    if len(servers) > SERVERS_MAX:
        servers.pop(next(iter(servers))).close()
    socket.send_fds(servers[key], [text], [client.fileno()])


def reap_children(*_):
    """Ignoring SIGCHLD would discard their CPU time."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def main():
    signal.signal(signal.SIGCHLD, reap_children)
    listener, servers = socket.socket(fileno=int(sys.argv[1])), {}
    while sys.stdin not in select([listener, sys.stdin], [], [])[0]:
        # The stand-in may have been killed, or the server may have failed to import.
        with listener.accept()[0] as client, suppress(OSError, json.JSONDecodeError):
            dispatch(client, servers)


if __name__ == "__main__":
    main()
