# SPDX-License-Identifier: Apache-2.0
"""A stand-in for W&B's server on loopback: `python wandb_server.py FOLDER PORT KEY`.

It keeps `runs.json` in the folder, and appends every request, with its headers but without the
login, to `requests.log`. History is only ever appended, so a row that is sent twice shows. While
the folder has a file `reject`, rows are refused; while it has `hang`, nothing is answered.
"""

import base64
import gzip
import json
import re
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FOLDER, PORT, KEY = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
RUNS = {}
LOCK = threading.Lock()


def upsert(given):
    given = {key: value for key, value in given.items() if value is not None}
    name = given.get("name") or given["id"]
    run = RUNS.setdefault(name, {"history": [], "summary": {}, "entity": "me", "resumes": 0})
    run.update(given, id=name, name=name)
    entity = {"id": "e", "name": run["entity"]}
    project = {"id": "p", "name": run["project"], "entity": entity}
    bucket = {key: run.get(key) for key in ("id", "name", "displayName", "config")}
    bucket |= {"project": project, "historyLineCount": len(run["history"])}
    return {"upsertBucket": {"bucket": bucket, "inserted": "name" in given}}


def resume_status(given):
    run = RUNS.get(given["name"])
    if run is None or run["project"] != given["project"]:
        return {"model": None}
    bucket = {
        "id": run["id"],
        "name": run["id"],
        "summaryMetrics": json.dumps(run["summary"]),
        "logLineCount": 0,
        "eventsLineCount": 0,
        "historyLineCount": len(run["history"]),
        "historyTail": json.dumps([json.dumps(row) for row in run["history"][-1:]]),
        "eventsTail": "[]",
        "config": run["config"],
        "wandbConfig": json.dumps(json.loads(run["config"])["_wandb"]["value"]),
    }
    return {"model": {"bucket": bucket}}


def graphql(request):
    operation, given = re.search(r"\w+ (\w+)", request["query"])[1], request.get("variables")
    if operation == "UpsertBucket":
        return upsert(given)
    if operation == "RunResumeStatus" and given["name"] in RUNS:
        RUNS[given["name"]]["resumes"] += 1
        RUNS[given["name"]].pop("exitcode", None)
    if operation in ("RunResumeStatus", "LastRow"):
        return resume_status(given)
    if operation == "CreateRunFiles":
        files = [
            {"name": name, "uploadUrl": f"http://127.0.0.1:{PORT}/upload/{name}"}
            for name in given["files"]
        ]
        return {"createRunFiles": {"runID": given["run"], "uploadHeaders": [], "files": files}}
    return {"viewer": {"id": "v", "entity": "me"}, "serverInfo": {"features": []}}


def stream(name, request):
    run, files = RUNS[name], request.get("files") or {}
    run["history"] += map(json.loads, files.get("wandb-history.jsonl", {}).get("content", []))
    for line in files.get("wandb-summary.json", {}).get("content", []):
        run["summary"] = json.loads(line)
    if request.get("complete"):
        run["exitcode"] = request["exitcode"]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body
        while (FOLDER / "hang").exists():
            time.sleep(0.1)  # Polls for the file's removal.
        with LOCK:
            status, answer = self.answer(body)
            (FOLDER / "new").write_text(json.dumps(RUNS))
            (FOLDER / "new").replace(FOLDER / "runs.json")
        text = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_PUT = do_POST

    def answer(self, body):
        login = self.headers.get("Authorization", "")
        del self.headers["Authorization"]
        with open(FOLDER / "requests.log", "ab") as log:
            log.write(f"{self.requestline}\n{self.headers}".encode() + body + b"\n")
        if self.command == "PUT":
            return 200, {}
        if login != "Basic " + base64.b64encode(f"api:{KEY}".encode()).decode():
            return 401, {"errors": [{"message": "user is not logged in"}]}
        if self.path == "/graphql":
            return 200, {"data": graphql(json.loads(body))}
        if (FOLDER / "reject").exists():
            return 403, {}
        if self.path.endswith("/file_stream"):
            stream(self.path.split("/")[-2], json.loads(body))
        return 200, {}

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 512
    server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
    (FOLDER / "runs.json").write_text("{}")
    server.serve_forever()
