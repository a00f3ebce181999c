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

from yeto.gguf.tools import ToolError, start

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
        return bool(self._force(token, prompt, n_predict=2)["stop_type"] == "eos")

    def answer(self, prompt: list[int], max_tokens: int, stop_ids: Sequence[int]) -> Answer:
        """Greedy. llama-server cannot report a token that is only part of a character. So it always
        emits a letter, and the token is chosen here, from the probabilities before that bias."""
        letter = self.post("/tokenize", content="a")["tokens"][-1]
        answer = Answer(prompt, [], [])
        for _ in range(max_tokens):
            reply = self._force(letter, prompt + answer.tokens, n_predict=1, n_probs=_TOP_TOKENS)
            likeliest = reply["completion_probabilities"][0]["top_logprobs"]
            top = {one["id"]: one["logprob"] for one in likeliest}
            if None in top.values():
                raise ToolError("its logits are not finite")
            answer.tokens.append(likeliest[0]["id"])
            answer.top.append(top)
            if answer.tokens[-1] in stop_ids:
                break
        return answer

    def _force(self, token: int, prompt: list[int], **options: int) -> Any:
        bias = [[token, 1000]]
        return self.post("/completion", prompt=prompt, top_k=1, logit_bias=bias, **options)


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
