# SPDX-License-Identifier: Apache-2.0
"""An OpenAI-compatible server on loopback. A test file imports the fixture `server` from here."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest


def completion(text, finish="stop", usage=None, **message):
    """A response that both completion routes may give."""
    message |= {"role": "assistant", "content": text}
    choice = {"text": text, "message": message, "finish_reason": finish}
    return 200, {"choices": [choice], "usage": usage}, {}


def events(*texts, finish="stop"):
    """A streamed response of the Completions API."""
    choices = [{"text": text, "finish_reason": None} for text in texts]
    choices += [{"text": "", "finish_reason": finish}] * bool(finish)
    return 200, "".join(f"data: {json.dumps({'choices': [one]})}\n\n" for one in choices), {}


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *arguments):
        pass

    def do_GET(self):
        self.server.paths.append(self.path)
        listed = [{"id": name} | self.server.about for name in self.server.models]
        self.send(200, {"data": listed}, {})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.paths.append(self.path)
        self.server.bodies.append(body)
        self.server.keys.add(self.headers["Authorization"])
        if response := self.server.respond(body):
            self.send(*response)

    def send(self, status, value, headers):
        self.send_response(status)
        for name, text in headers.items():
            self.send_header(name, text)
        self.end_headers()
        self.wfile.write((value if isinstance(value, str) else json.dumps(value)).encode())


class Server(ThreadingHTTPServer):
    """`respond(body)` returns a status, a JSON value or a text, and headers; or None to hang up."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.models = ["mine"]
        self.about = {}  # More fields of each listed model.
        self.respond = lambda body: completion("yes")
        self.paths = []
        self.bodies = []
        self.keys = set()


@pytest.fixture
def server(monkeypatch):
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with Server() as started:
        Thread(target=started.serve_forever, args=[0.01], daemon=True).start()
        yield started
        started.shutdown()
