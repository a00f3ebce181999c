# SPDX-License-Identifier: Apache-2.0
"""A stand-in on loopback for SandboxFusion's /run_code. It confines nothing."""

import base64
import json
import subprocess
import sys
import tempfile
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def run_code(request, has_files):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for file, content in request["files"].items() if has_files else ():
            (folder / file).write_bytes(base64.b64decode(content))
        (folder / "main.py").write_text(request["code"])
        try:
            done = subprocess.run(
                [sys.executable, "main.py"],
                input=request["stdin"].encode(),
                capture_output=True,
                cwd=folder,
                timeout=request["run_timeout"],
            )
            result = {"status": "Finished", "return_code": done.returncode}
        except subprocess.TimeoutExpired as expired:
            done, result = expired, {"status": "TimeLimitExceeded", "return_code": None}
        result |= {"stdout": (done.stdout or b"").decode(), "stderr": (done.stderr or b"").decode()}
        files = {
            file: base64.b64encode((folder / file).read_bytes()).decode()
            for file in (request["fetch_files"] if has_files else ())
        }
    status = "Success" if result["return_code"] == 0 else "Failed"
    return {"status": status, "message": "", "run_result": result, "files": files}


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        server = self.server
        server.calls.append((self.path, self.headers["Authorization"]))
        fault = server.fault(request)
        status, reply = fault or (200, run_code(request, server.has_files))
        body = json.dumps(reply).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Location", "/elsewhere")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def sandbox_service():
    """Its `fault` may return an HTTP status and a reply for a request, instead of running it."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.calls, server.has_files, server.fault = [], True, lambda request: None
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
