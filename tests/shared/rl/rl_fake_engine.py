# SPDX-License-Identifier: Apache-2.0
"""A server with the routes of the `hf` engine that starts at once and fails on request.

Its "weights" are the number in a folder's file `value`. The token at position n is n, and its
log-prob is minus that number. Files in $FAKE_ENGINE ask for faults, and `calls` there is a journal.
"""

import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CONTROL = Path(os.environ["FAKE_ENGINE"])
ARGUMENTS = dict(word[2:].partition("=")[::2] for word in sys.argv if word.startswith("--"))
weights = 0.0


def record(call, **details):
    with open(CONTROL / "calls", "a") as journal:
        journal.write(json.dumps({"call": call, "pid": os.getpid(), **details}) + "\n")


def fault(name):
    """A file NAME asks for the fault once, and NAME-always every time."""
    try:
        (CONTROL / name).unlink()
    except FileNotFoundError:
        return (CONTROL / f"{name}-always").exists()
    return True


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def begin(self, status=200, kind="application/json"):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.end_headers()

    def do_GET(self):
        key = os.environ["YETO_ENGINE_KEY"]
        self.begin(200 if self.headers["Authorization"] == f"Bearer {key}" else 401)

    def do_POST(self):
        global weights
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        record(self.path[1:], **body)
        if self.path == "/generate":
            return self.generate(len(body["ids"]), body["max_tokens"])
        if fault(f"crash-in-{self.path[1:]}"):
            os._exit(3)
        if fault(f"hang-in-{self.path[1:]}"):
            threading.Event().wait()
        if self.path == "/load" and not fault("keep-old-weights"):
            weights = float(Path(body["adapter"] or body["model"], "value").read_text())
        self.begin()
        if self.path == "/score":
            logprob = float("nan") if fault("nan-in-score") else -weights
            self.wfile.write(json.dumps([logprob] * (len(body["ids"]) - 1)).encode())

    def generate(self, first, count):
        if fault("refuse") or fault("fail"):
            return self.begin(400 if (CONTROL / "refuse-always").exists() else 500)
        self.begin(kind="text/event-stream")
        for position in range(first, first + count):
            if fault(f"hang-at-{position}"):
                threading.Event().wait()
            if fault(f"crash-at-{position}"):
                print("RuntimeError: a made-up crash", flush=True)
                os._exit(3)
            if fault("odd-answer"):
                self.wfile.write(b'data: {"text": "a"}\n\n')
            logprob = float("nan") if fault(f"nan-at-{position}") else -weights
            self.wfile.write(f"data: {json.dumps({'tokens': [[position, logprob]]})}\n\n".encode())


if "-c" in sys.argv:  # Yeto asks what the interpreter has.
    sys.exit(1)
if fault("fail-to-start"):
    sys.exit(f"key {os.environ['YETO_ENGINE_KEY']}\ntorch.OutOfMemoryError: CUDA out of memory")
if fault("killed-at-start"):
    os.kill(os.getpid(), 9)
if fault("port-taken"):
    sys.exit("OSError: [Errno 98] Address already in use")
ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("127.0.0.1", int(ARGUMENTS["port"])), Handler)
worker = subprocess.Popen(["sleep", "600"])
variables = {name: os.environ.get(name) for name in ("CUDA_VISIBLE_DEVICES", "RANK", "HF_TOKEN")}
record("start", worker=worker.pid, port=server.server_port, arguments=sys.argv[1:], **variables)
server.serve_forever()
