# SPDX-License-Identifier: Apache-2.0
"""A llama-server on the loopback address, for the duration of the check."""

import json
import secrets
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from typing import Any

from yeto._gguf.tools import ToolError, start

_TOP_TOKENS = 20


@dataclass(frozen=True)
class Answer:
    prompt: list[int]
    tokens: list[int]
    top: list[dict[int, float]]  # At each position, the log-probabilities of the likeliest tokens.


@dataclass(frozen=True)
class Server:
    """Every method raises ToolError."""

    port: int
    key: str

    def post(self, path: str, **body: object) -> Any:
        headers = {"Authorization": f"Bearer {self.key}", "Content-Type": "application/json"}
        try:
            with closing(HTTPConnection("127.0.0.1", self.port)) as connection:
                connection.request("POST", path, json.dumps(body), headers)
                response = connection.getresponse()
                text = response.read().decode(errors="replace")
        except (OSError, HTTPException) as error:
            raise ToolError(f"llama-server does not answer: {error}") from None
        if response.status != 200:
            raise ToolError(text)
        return json.loads(text)

    def tokenize(self, text: str) -> list[int]:
        return list(self.post("/tokenize", content=text, add_special=True)["tokens"])

    def stops_at(self, token: int, prompt: list[int]) -> bool:
        forced = [[token, 1000]]
        reply = self.post("/completion", prompt=prompt, n_predict=2, top_k=1, logit_bias=forced)
        return bool(reply["stop_type"] == "eos")

    def answer(self, prompt: list[int], max_tokens: int) -> Answer:
        """Greedy. It ends before a token that is only part of a character, for which llama-server
        gives no probabilities."""
        answer = Answer(prompt, [], [])
        for _ in range(max_tokens):
            ids = prompt + answer.tokens
            reply = self.post("/completion", prompt=ids, n_predict=1, top_k=1, n_probs=_TOP_TOKENS)
            if not (positions := reply.get("completion_probabilities")):
                break
            top = {one["id"]: one["logprob"] for one in positions[0]["top_logprobs"]}
            if None in top.values():
                raise ToolError("its logits are not finite")
            answer.tokens.append(positions[0]["id"])
            answer.top.append(top)
            if reply["stop_type"] == "eos":
                break
        return answer


@contextmanager
def serve(command: Sequence[str]) -> Iterator[Server]:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        server = Server(probe.getsockname()[1], secrets.token_hex())
    flags = f"--host 127.0.0.1 --port {server.port} --ctx-size 4096 --parallel 1 --no-warmup"
    with (
        tempfile.TemporaryFile("w+", errors="replace") as log,
        start(*command, *flags.split(), output=log, LLAMA_API_KEY=server.key) as process,
    ):
        try:
            while not _is_ready(server):
                if process.poll() is not None:
                    log.seek(0)
                    raise ToolError(log.read())
                time.sleep(0.1)  # It gives no other sign when the model is loaded.
            yield server
        finally:
            process.kill()


def _is_ready(server: Server) -> bool:
    try:
        server.tokenize("")
    except ToolError:
        return False
    return True
