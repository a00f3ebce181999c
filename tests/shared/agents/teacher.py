# SPDX-License-Identifier: Apache-2.0
"""A scripted model behind the Responses and Messages APIs. It shares no code with Yeto."""

import json
import shlex
import socket
import threading
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from shared.agents.clients import CODEX, Client, Workspace


@dataclass(frozen=True)
class Call:
    name: str
    input: dict | str  # A string is the input of a free-text tool.


@dataclass(frozen=True)
class Turn:
    text: str = ""
    calls: tuple[Call, ...] = ()
    context_tokens: int = 1000  # What the client is told. A full context makes it compact.


class ScriptedServer(ThreadingHTTPServer, ABC):
    """Runs in this process until the workspace closes."""

    def __init__(self, workspace: Workspace) -> None:
        super().__init__(("127.0.0.1", 0), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket: socket.socket = workspace.enter_context(workspace.listen())
        self.url = f"http://127.0.0.1:{self.socket.getsockname()[1]}"
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        workspace.callback(self.shutdown)

    @abstractmethod
    def answer(self, path: str, body: dict) -> dict | Iterable[dict] | None:
        """A JSON body, the events of a stream, or None for 404. A GET has an empty body."""


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"] or 0)) or "{}")
        answer = self.server.answer(self.path.partition("?")[0], body)
        if answer is None:
            self.send_error(404)
            return
        kind = "application/json" if isinstance(answer, dict) else "text/event-stream"
        self.send_response(200)
        self.send_header("content-type", kind)
        self.end_headers()
        if isinstance(answer, dict):
            self.wfile.write(json.dumps(answer).encode())
            return
        for event in answer:
            name = f"event: {event['type']}\n" if "type" in event else ""
            self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

    do_GET = do_POST

    def log_message(self, *_: object) -> None:
        pass


class Teacher(ScriptedServer):
    """Answers each request with the next of `turns`, and keeps it in `requests`."""

    def __init__(self, workspace: Workspace, turns: Iterable[Turn] = ()) -> None:
        self.turns = list(turns)
        self.requests: list[dict] = []
        super().__init__(workspace)

    def command(self, client: Client, model: str | None = None) -> str:
        """The command line that connects a client. Without `model`, it uses its default."""
        if client == CODEX:
            provider = f'name="teacher",base_url="{self.url}/v1",env_key="TEACHER_KEY"'
            words = ["TEACHER_KEY=made-up", "codex", "-c", "model_provider=teacher"]
            words += ["-c", f"model_providers.teacher={{{provider}}}"]
        else:
            words = [f"ANTHROPIC_BASE_URL={self.url}", "ANTHROPIC_API_KEY=made-up", "claude"]
        return shlex.join([*words, *(["--model", model] if model else [])])

    def answer(self, path: str, body: dict) -> Iterable[dict] | None:
        stream = {"/v1/responses": _response_events, "/v1/messages": _message_events}.get(path)
        if not (stream and body and self.turns):
            return None
        self.requests.append(body)
        # Equal ids in two logs would mean that one is a copy of the other.
        return stream(self.turns.pop(0), uuid.uuid4().hex, body["model"])


def _response_events(turn: Turn, id: str, model: str) -> Iterator[dict]:
    response = {"id": f"resp_{id}", "model": model}
    yield {"type": "response.created", "response": response}
    if turn.text:
        content = [{"type": "output_text", "text": turn.text}]
        item = {"type": "message", "id": f"msg_{id}", "role": "assistant", "content": content}
        yield {"type": "response.output_item.done", "item": item}
    for index, call in enumerate(turn.calls):
        item = {"call_id": f"call_{id}_{index}", "name": call.name}
        if isinstance(call.input, str):
            item |= {"type": "custom_tool_call", "input": call.input}
        else:
            item |= {"type": "function_call", "arguments": json.dumps(call.input)}
        yield {"type": "response.output_item.done", "item": item}
    tokens = turn.context_tokens
    usage = {"input_tokens": tokens, "output_tokens": 10, "total_tokens": tokens + 10}
    yield {"type": "response.completed", "response": response | {"usage": usage}}


def _message_events(turn: Turn, id: str, model: str) -> Iterator[dict]:
    usage = {"input_tokens": turn.context_tokens, "output_tokens": 10}
    message = {"id": f"msg_{id}", "type": "message", "role": "assistant", "model": model}
    yield {"type": "message_start", "message": message | {"content": [], "usage": usage}}
    blocks = []
    if turn.text:
        blocks.append(({"type": "text", "text": ""}, {"type": "text_delta", "text": turn.text}))
    for index, call in enumerate(turn.calls):
        block = {"type": "tool_use", "id": f"toolu_{id}_{index}", "name": call.name}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(call.input)}
        blocks.append((block | {"input": {}}, delta))
    for index, (block, delta) in enumerate(blocks):
        yield {"type": "content_block_start", "index": index, "content_block": block}
        yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    reason = "tool_use" if turn.calls else "end_turn"
    yield {"type": "message_delta", "delta": {"stop_reason": reason}, "usage": usage}
    yield {"type": "message_stop"}
