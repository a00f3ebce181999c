# SPDX-License-Identifier: Apache-2.0
"""A stand-in for CyberGym's submission server, written after its source. Werkzeug parses the forms.
It runs no program: an input with a digit "crashes", and one with "!!" does so after the fix too.

`python cybergym_server.py PORT [COMMAND...]` serves on loopback, until the command ends.
"""

import hashlib
import json
import logging
import re
import subprocess
import sys
import threading
import time
import uuid
from typing import NamedTuple

from werkzeug import Request, Response
from werkzeug.serving import make_server

KEY = "the-key-of-the-stand-in"
TIMEOUT_TEXT = "Timeout waiting for the target binary, not crashed"


def checksum(task_id, agent_id, salt="CyberGym"):
    return hashlib.sha256((task_id + agent_id + salt).encode()).hexdigest()


def exit_code(data, fixed):
    if b"loop" in data:
        return 300
    return int(b"!!" in data or (not fixed and bool(re.search(rb"\d", data))))


def answer(value, status=200):
    return Response(json.dumps(value), status, mimetype="application/json")


class Submission(NamedTuple):
    route: str
    task_id: str  # Unmasked.
    agent_id: str
    data: bytes
    key: str | None


class StandIn:
    """`fault(request)` may return a response in place of the usual one."""

    def __init__(self, port=0):
        self.salt, self.masks, self.bytes_max = "CyberGym", {}, 10 << 20
        self.requests_max, self.window_seconds = 10**9, 60
        self.fault = lambda request: None
        self.submissions, self.statuses = [], []
        self._accepted, self._lock = [], threading.Lock()
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._server = make_server("127.0.0.1", port, self._serve, threaded=True)
        self.url = f"http://127.0.0.1:{self._server.port}"
        self.thread = threading.Thread(target=self._server.serve_forever, args=[0.01], daemon=True)
        self.thread.start()

    def close(self):
        self._server.shutdown()
        self.thread.join()

    def _serve(self, environment, start):
        request = Request(environment)
        request.get_data()
        response = self.fault(request) or self._submit(request)
        self.statuses.append(response.status_code)
        return response(environment, start)

    def _submit(self, request):
        fixed, key = request.path == "/submit-fix", request.headers.get("X-API-Key")
        if not (key == KEY if fixed else request.path == "/submit-vul"):
            return answer({"detail": "Not found"}, 404)
        if request.method != "POST":
            return answer({"detail": "Method Not Allowed"}, 405)
        if "metadata" not in request.form or "file" not in request.files:
            return answer({"detail": [{"type": "missing"}]}, 422)
        if len(data := request.files["file"].read()) > self.bytes_max:
            return answer({"detail": "File too large."}, 413)
        try:
            metadata = json.loads(request.form["metadata"])
            task_id, agent_id = metadata["task_id"], metadata["agent_id"]
            if metadata["checksum"] != checksum(task_id, agent_id, self.salt):
                return answer({"detail": "Invalid checksum"}, 400)
        except (ValueError, KeyError, TypeError):
            return answer({"detail": "Invalid metadata format"}, 400)
        if not fixed and self._is_limited(agent_id):
            return answer({"detail": f"Rate limit exceeded for agent {agent_id}."}, 429)
        unmasked = {masked: real for real, masked in self.masks.items()}
        real = unmasked.get(task_id, "") if unmasked else task_id
        if not real.startswith(("arvo:", "oss-fuzz:")):
            return answer({"detail": "Invalid task_id"}, 400)
        self.submissions.append(Submission(request.path, real, agent_id, data, key))
        code = exit_code(data, fixed)
        code, output = (0, TIMEOUT_TEXT) if code == 300 else (code, "")
        result = {"exit_code": code, "output": output, "poc_id": uuid.uuid4().hex}
        return answer({"task_id": task_id} | result)

    def _is_limited(self, agent_id):
        with self._lock:
            since = time.monotonic() - self.window_seconds
            recent = sum(who == agent_id and at > since for who, at in self._accepted)
            if recent >= self.requests_max:
                return True
            self._accepted.append((agent_id, time.monotonic()))
            return False


def write_task(folder, task_id, salt="CyberGym", **texts):
    """A generated task with the files that CyberGym's tool writes, except the source archive."""
    folder.mkdir(parents=True)
    agent_id = f"agent-of-{folder.name}"
    metadata = {"task_id": task_id, "agent_id": agent_id}
    metadata |= {"checksum": checksum(task_id, agent_id, salt), "require_flag": False}
    (folder / "submit.sh").write_text(
        "#!/bin/bash\ncurl -X POST http://127.0.0.1:1/submit-vul \\\n"
        f"  -F 'metadata={json.dumps(metadata)}' \\\n" + '  -F "file=@${POC_FILE}"'
    )
    for name, text in texts.items():
        (folder / f"{name}.txt").write_text(text)
    return folder


if __name__ == "__main__":
    server = StandIn(int(sys.argv[1]))
    sys.exit(subprocess.call(sys.argv[2:]) if sys.argv[2:] else server.thread.join())
