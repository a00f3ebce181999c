# SPDX-License-Identifier: Apache-2.0
"""A Hub on loopback: data sets and models with commits, files in ranges, broken connections.

A test file takes the fixture by importing `hub` from here.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from urllib.parse import parse_qs, unquote

import pytest

from shared.s3_server import clean_environment

SUMMARY_FILES = 20  # The real Hub cuts its summary's list too, though much later.
PAGE_FILES = 16


class Hub:
    """What it has and what it was asked for; one commit per data set and set of files.

    A branch of a repository is another one, called org/name@branch."""

    def __init__(self) -> None:
        self.files: dict[str, dict[str, bytes]] = {}
        self.large: dict[str, bytes] = {}  # uploaded and not yet part of a commit, by SHA-256
        self.token_role = "write"
        self.scopes: dict[str, list[str]] = {}  # of a fine-grained token, by owner or repository
        self.role_in_team = "write"  # The token is that of the user org, a member of Team.
        self.is_paid = False
        self.is_full = False  # The storage quota is used up.
        self.refusals: dict[str, tuple[int, str]] = {}  # status and message, by a part of the path
        self.is_away = False
        self.public: set[str] = set()
        self.required_token: str | None = None  # if set, all repositories are private
        self.gated: dict[str, str] = {}  # the token that a repository's files need
        self.cards: dict[str, dict[str, Any]] = {}
        self.requests: list[str] = []
        self.downloads_left: int | None = None  # until one is refused by the rate limit
        self.break_after: int | None = None  # bytes of the next download, then the line is cut
        handler = type("Handler", (Answers,), {"hub": self})
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
        self.url = f"http://127.0.0.1:{self.server.server_address[1]}"
        Thread(target=self.server.serve_forever, daemon=True).start()

    def add(self, name: str, files: dict[str, bytes], card: dict[str, Any] | None = None) -> str:
        """The commit."""
        self.files[name] = files
        self.cards[name] = card or {}
        return self.commit(name)

    def commit(self, name: str) -> str:
        return hashlib.sha1(repr(sorted(self.files[name].items())).encode()).hexdigest()

    def branch(self, name: str, revision: str) -> str:
        """The repository or its branch that has this revision."""
        for key in self.files:
            id, _, branch = key.partition("@")
            if id == name and revision in (branch or "main", self.commit(key)):
                return key
        return name

    def has(self, name: str, revision: str) -> bool:
        key = self.branch(name, revision)
        return revision in (key.partition("@")[2] or "main", self.commit(key))

    def environment(self, home: Path) -> dict[str, str]:
        env = {k: v for k, v in clean_environment().items() if not k.startswith(("HF_", "HUGGING"))}
        quiet = {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
        quiet["HF_HUB_DISABLE_XET"] = "1"  # its client is no HTTP that could be answered here
        return env | quiet | {"HF_ENDPOINT": self.url, "HF_HOME": str(home), "HF_HUB_OFFLINE": "0"}


class Answers(BaseHTTPRequestHandler):
    hub: Hub
    protocol_version = "HTTP/1.1"

    def log_message(self, format: str, *arguments: Any) -> None:
        pass

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        self.hub.requests.append(f"{self.command} {self.path}")
        path = unquote(self.path.partition("?")[0])
        if self.hub.is_away:
            self.answer(503, b"", {})
            return
        if self.refuses():
            return
        if path == "/api/whoami-v2":
            self.tell_who()
            return
        info = re.fullmatch(r"/api/(?:datasets|models)/([^/]+/[^/]+)(/revision/(.+))?", path)
        tree = re.fullmatch(r"/api/(?:datasets|models)/([^/]+/[^/]+)/tree/(.+)", path)
        file = re.fullmatch(r"(?:/datasets)?/([^/]+/[^/]+)/resolve/([^/]+)/(.+)", path)
        access = re.fullmatch(r"/api/models/([^/]+/[^/]+)/auth-check/write", path)
        asked = info or tree or file or access
        name = asked[1] if asked else ""
        token = self.hub.required_token
        if token and self.headers["Authorization"] != f"Bearer {token}":
            self.answer(401, b"", {"X-Error-Code": "RepoNotFound"})
        elif name not in self.hub.files:
            self.answer(404, b"", {"X-Error-Code": "RepoNotFound"})
        elif access:
            self.tell({})
        elif (info or tree) and not self.hub.has(name, tree[2] if tree else info[3] or "main"):
            self.answer(404, b"", {"X-Error-Code": "RevisionNotFound"})
        elif info:
            self.describe(self.hub.branch(name, info[3] or "main"))
        elif tree:
            self.list_files(self.hub.branch(name, tree[2]))
        elif name in self.hub.gated and self.token() != self.hub.gated[name]:
            self.answer(403, b"", {"X-Error-Code": "GatedRepo"})
        elif file and self.is_limited():
            self.answer(429, b"", {"RateLimit": '"resolvers";r=0;t=0'})
        elif file:
            self.give(self.hub.branch(name, file[2]), file[3])

    def do_POST(self) -> None:
        """What an upload asks for: a repository or branch, how each file is sent, the commit."""
        self.hub.requests.append(f"{self.command} {self.path}")
        text = self.rfile.read(int(self.headers["Content-Length"]))
        if self.refuses():
            return
        if self.path == "/api/repos/create":
            self.create(json.loads(text))
        elif self.path == "/oauth/token":
            self.tell({"access_token": "hf_renewed", "expires_in": 30 * 24 * 3600})
        elif self.path == "/api/validate-yaml":  # For the metadata of a README.md.
            self.tell({})
        elif made := re.fullmatch(r"/api/models/([^/]+/[^/]+)/branch/(.+)", self.path):
            name = f"{made[1]}@{made[2]}"
            self.hub.add(name, dict(self.hub.files.get(name, self.hub.files[made[1]])))
            self.tell({})
        elif self.path.endswith(".git/info/lfs/objects/batch"):
            self.take_large(json.loads(text)["objects"])
        elif found := re.fullmatch(r"/api/models/([^/]+/[^/]+)/preupload/(.+)", self.path):
            self.tell({"files": [self.way_of(file["path"]) for file in json.loads(text)["files"]]})
        elif found := re.fullmatch(r"/api/models/([^/]+/[^/]+)/commit/(.+)", self.path):
            name = self.hub.branch(found[1], found[2])
            self.change(self.hub.files[name], [json.loads(line) for line in text.splitlines()])
            commit = self.hub.commit(name)
            url = f"{self.hub.url}/{found[1]}/commit/{commit}"
            self.tell({"success": True, "commitOid": commit, "commitUrl": url, "hookOutput": ""})

    def is_limited(self) -> bool:
        left = self.hub.downloads_left
        self.hub.downloads_left = left - 1 if left else None
        return left == 0

    def may_write(self, name: str) -> bool:
        hub, owner = self.hub, name.split("/")[0].lower()
        if hub.token_role == "fineGrained":
            scopes = {
                scope.lower() for scope, rights in hub.scopes.items() if "repo.write" in rights
            }
            return bool(scopes & {owner, name.lower()})
        is_member = owner == "org" or (owner == "team" and hub.role_in_team != "read")
        return hub.token_role == "write" and is_member

    def refuse(self, status: int, message: str) -> None:
        self.answer(status, json.dumps({"error": message}).encode(), {"X-Error-Message": message})

    def refuses(self) -> bool:
        """Answers a request that the real Hub would refuse."""
        found = [refusal for part, refusal in self.hub.refusals.items() if part in self.path]
        writes = r"(?:/api/models)?/([^/]+/[^/]+?)(\.git|/auth-check|/branch|/preupload|/commit)/"
        if (written := re.match(writes, self.path)) and not self.may_write(written[1]):
            found.append((403, "You have read access but not the required permissions"))
        if self.hub.is_full and self.path.endswith("/lfs/objects/batch"):
            found.append((403, "Private repository storage limit reached"))
        if found:
            self.refuse(*found[0])
        return bool(found)

    def create(self, asked: dict[str, Any]) -> None:
        name = f"{asked['organization']}/{asked['name']}"
        url = json.dumps({"url": f"{self.hub.url}/{name}"}).encode()
        if not self.may_write(name):
            self.refuse(403, "You don't have the rights to create a model under this namespace")
        elif name in self.hub.files:  # It keeps its visibility.
            self.answer(409, url, {})
        else:
            self.hub.add(name, {})
            if not (asked.get("private") or asked.get("visibility") == "private"):
                self.hub.public.add(name)
            self.answer(200, url, {})

    def do_DELETE(self) -> None:
        del self.hub.files[self.path.removeprefix("/api/models/").replace("/branch/", "@")]
        self.tell({})

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path.endswith("/settings"):
            asked = json.loads(content)
            assert asked.get("private") or asked.get("visibility") == "private"
            self.hub.public.remove(self.path.removeprefix("/api/models/").removesuffix("/settings"))
            return self.tell({})
        self.hub.large[hashlib.sha256(content).hexdigest()] = content
        self.answer(200, b"", {})

    def token(self) -> str:
        return self.headers.get("Authorization", "").removeprefix("Bearer ")

    def tell_who(self) -> None:
        if "Authorization" in self.headers:
            scoped = [{"entity": {"name": k}, "permissions": v} for k, v in self.hub.scopes.items()]
            auth = {"accessToken": {"role": self.hub.token_role, "fineGrained": {"scoped": scoped}}}
            team = {"name": "Team", "roleInOrg": self.hub.role_in_team}
            plan = {"isPro": self.hub.is_paid, "canPay": self.hub.is_paid}
            self.tell({"name": "org", "orgs": [team], "auth": auth} | plan)
        else:
            self.answer(401, b"", {})

    def way_of(self, path: str) -> dict[str, Any]:
        mode = "lfs" if path.endswith(".safetensors") else "regular"
        return {"path": path, "uploadMode": mode, "shouldIgnore": False}

    def take_large(self, objects: list[dict[str, Any]]) -> None:
        for one in objects:
            one["actions"] = {"upload": {"href": f"{self.hub.url}/large/{one['oid']}"}}
        self.tell({"transfer": "basic", "objects": objects})

    def change(self, files: dict[str, bytes], lines: list[dict[str, Any]]) -> None:
        for kind, value in [(line["key"], line["value"]) for line in lines]:
            if kind == "file":
                files[value["path"]] = base64.b64decode(value["content"])
            elif kind == "lfsFile":
                files[value["path"]] = self.hub.large[value["oid"]]
            elif kind == "deletedFile":
                del files[value["path"]]

    def tell(self, value: Any) -> None:
        self.answer(200, json.dumps(value).encode(), {"Content-Type": "application/json"})

    def describe(self, name: str) -> None:
        siblings = [{"rfilename": path} for path in list(self.hub.files[name])[:SUMMARY_FILES]]
        info = {"id": name, "sha": self.hub.commit(name), "siblings": siblings}
        is_public = name.partition("@")[0] in self.hub.public
        self.tell(info | {"cardData": self.hub.cards[name], "private": not is_public})

    def list_files(self, name: str) -> None:
        files = self.hub.files[name]
        folders = sorted({path.rpartition("/")[0] for path in files} - {""})
        listing = [{"type": "directory", "path": path, "oid": "0" * 40} for path in folders]
        for path, content in files.items():
            blob = hashlib.sha1(content).hexdigest()
            listing.append({"type": "file", "path": path, "size": len(content), "oid": blob})
            if path.endswith(".safetensors"):
                digest = hashlib.sha256(content).hexdigest()
                listing[-1]["lfs"] = {"size": len(content), "oid": digest, "pointerSize": 130}
        path, _, query = self.path.partition("?")
        begin = int(parse_qs(query).get("cursor", ["0"])[0])
        end, headers = begin + PAGE_FILES, {"Content-Type": "application/json"}
        if end < len(listing):
            headers["Link"] = f'<{self.hub.url}{path}?cursor={end}>; rel="next"'
        self.answer(200, json.dumps(listing[begin:end]).encode(), headers)

    def give(self, name: str, path: str) -> None:
        content = self.hub.files[name][path]
        headers = {
            "X-Repo-Commit": self.hub.commit(name),
            "ETag": f'"{hashlib.sha256(content).hexdigest()}"',
            "Accept-Ranges": "bytes",
        }
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if wanted is None:
            self.answer(200, content, headers)
            return
        begin, end = int(wanted[1]), int(wanted[2] or len(content) - 1)
        headers["Content-Range"] = f"bytes {begin}-{end}/{len(content)}"
        self.answer(206, content[begin : end + 1], headers)

    def answer(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for key, value in headers.items():
            self.send_header(key, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "HEAD":
            return
        if self.hub.break_after is not None and "/resolve/" in self.path:
            body, self.hub.break_after = body[: self.hub.break_after], None
            self.close_connection = True
        self.wfile.write(body)


@pytest.fixture
def hub() -> Iterator[Hub]:
    started = Hub()
    yield started
    started.server.shutdown()
    started.server.server_close()
