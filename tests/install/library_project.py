# SPDX-License-Identifier: Apache-2.0
"""Small CMake projects on a machine without libraries, which download from loopback only."""

import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


@contextmanager
def serve(folder: Path) -> Iterator[str]:
    """The URL of the folder."""
    handler = partial(SimpleHTTPRequestHandler, directory=str(folder))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def configure(
    source: Path, folder: Path, mirror: str | Path, *options: str
) -> subprocess.CompletedProcess[str]:
    """Configures into `folder`/build. The system's libraries are those in `folder`/system/usr."""
    command = ["cmake", "-GNinja", f"-S{source}", f"-B{folder}/build", *options]
    command.append(f"-DCMAKE_FIND_ROOT_PATH={folder}/system")
    command += [f"-DCMAKE_FIND_ROOT_PATH_MODE_{kind}=ONLY" for kind in ("INCLUDE", "LIBRARY")]
    env = os.environ | {"YETO_SOURCE_MIRROR": str(mirror), "no_proxy": "127.0.0.1"}
    return subprocess.run(command, env=env, text=True, capture_output=True)


def build_and_run(folder: Path) -> str:
    """The output of the project's executable `program`."""
    subprocess.run(["cmake", "--build", folder / "build"], check=True)
    return subprocess.check_output([folder / "build/program"], text=True)


def error_line(done: subprocess.CompletedProcess[str]) -> str:
    """The one line that says what is missing, which a node's boot script reads."""
    assert done.stderr.count("CMake Error") == 1, done.stdout + done.stderr
    (line,) = (line for line in done.stderr.splitlines() if "Building Yeto needs" in line)
    return line
