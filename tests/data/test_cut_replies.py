# SPDX-License-Identifier: Apache-2.0
"""A reply that a server has cut short is never taken for the whole."""

import json
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from yeto.bridge import chat
from yeto.text import images


@contextmanager
def serving(*bodies, length):
    """Answers with one body after the other, and announces `length` bytes for each."""
    left = list(bodies)

    class Answers(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(200)
            self.send_header("Content-Length", str(length))
            self.end_headers()
            self.wfile.write(left.pop(0))

        def do_POST(self):
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Answers) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("reason", "text"), [("stop", "First I"), ("length", ""), ("content_filter", "")]
)
def test_reasoning_that_was_cut_off_is_not_backfilled(reason, text):
    choice = {"message": {"content": "First I"}, "finish_reason": reason}
    body = json.dumps({"choices": [choice]}).encode()
    with serving(body, length=len(body)) as url:
        assert chat.complete(url, "model", "system", "user") == {"text": text}


def test_an_image_whose_download_broke_off_is_downloaded_again():
    with serving(b"half", b"halfhalf", length=8) as url:
        assert images._download(url, 100) == b"halfhalf"
