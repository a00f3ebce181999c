# SPDX-License-Identifier: Apache-2.0
"""A stand-in for SGLang and vLLM that streams made-up tokens, for stream_tokens.py.

It has the fields of their events and their rule for `stream_interval`: the first token is sent at
once, and later ones when so many are unsent or the response ends or is aborted. Each decoding step
admits one request. It prints its port, and GET /generated gives the number of tokens so far."""

import asyncio
import json
import random
import socket
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from aiohttp import web

STEP_SECONDS = 256 / 20_000  # A batch of 256 then gives the 20,000 tokens/s of eight H100s.
REQUEST_ID = "0123456789abcdef" * 2
_draw = random.Random(1)
TOKENS = [(_draw.randrange(3, 150_000), -_draw.expovariate(2)) for _ in range(1024)]
# Formatted beforehand, so that this process leaves the cores to the worker.
SGLANG_TOKENS = [json.dumps([logprob, token, None], separators=",:") for token, logprob in TOKENS]
_CANDIDATES = [{"token_id": token, "logprob": logprob, "rank": 1} for token, logprob in TOKENS]
VLLM_TOKENS = [json.dumps(one | {"top_logprobs": [one]}, separators=",:") for one in _CANDIDATES]
IDS = [str(token) for token, _ in TOKENS]


def sglang_event(begin: int, end: int, is_last: bool) -> str:
    finish = f'{{"type":"length","length":{end}}}' if is_last else "null"
    return (
        f'{{"output_ids":[{",".join(IDS[begin:end])}],"meta_info":{{"id":"{REQUEST_ID}",'
        f'"finish_reason":{finish},"prompt_tokens":256,"weight_version":"default",'
        '"num_retractions":0,"input_token_logprobs":[[null,5,null]],'
        f'"output_token_logprobs":[{",".join(SGLANG_TOKENS[begin:end])}],'
        f'"output_token_logprobs_length":{end},"reasoning_tokens":0,"completion_tokens":{end},'
        '"cached_tokens":0,"cached_tokens_details":null,"dp_rank":null}}'
    )


def vllm_event(begin: int, end: int, is_last: bool) -> str:
    finish = '"length"' if is_last else "null"
    return (
        f'{{"request_id":"generate-tokens-{REQUEST_ID}","choices":[{{"index":0,'
        f'"finish_reason":{finish},"stop_reason":null,"token_ids":[{",".join(IDS[begin:end])}],'
        '"routed_experts":null,"sampling_mask":null,"weight_versions":null,'
        f'"logprobs":{{"content":[{",".join(VLLM_TOKENS[begin:end])}]}}}}],"usage":null}}'
    )


@dataclass
class Stream:
    transport: asyncio.Transport
    event: Callable[[int, int, bool], str]
    length: int
    interval: int
    generated: int = 0
    sent: int = 0
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def step(self, is_aborted: bool) -> None:
        self.generated += 1
        is_last = self.generated == self.length or is_aborted
        if is_last or not self.sent or self.generated - self.sent >= self.interval:
            text = f"data: {self.event(self.sent, self.generated, is_last)}\n\n".encode()
            self.transport.write(b"%x\r\n%b\r\n" % (len(text), text))
            self.sent = self.generated
        if is_last:
            self.ended.set()


class Engine:
    def __init__(self) -> None:
        self._waiting: deque[Stream] = deque()
        self._generated = 0
        self._aborts = False

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self._aborts |= request.path.startswith("/abort_request")
        if not request.path.endswith("/generate"):
            return web.json_response({"generated": self._generated})
        sampling = (await request.json())["sampling_params"]
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b"\n")  # This sends the headers.
        assert request.transport
        event = sglang_event if request.path == "/generate" else vllm_event
        length = sampling.get("max_new_tokens") or sampling["max_tokens"]
        stream = Stream(request.transport, event, length, sampling["stream_interval"])
        self._waiting.append(stream)
        await stream.ended.wait()
        return response

    async def decode(self) -> None:
        batch: list[Stream] = []
        while True:
            due = time.monotonic() + STEP_SECONDS
            batch += [self._waiting.popleft()] if self._waiting else []
            batch = [one for one in batch if not (one.ended.is_set() or one.transport.is_closing())]
            for stream in batch:
                stream.step(self._aborts)
            self._aborts = False
            self._generated += len(batch)
            await asyncio.sleep(max(0, due - time.monotonic()))


async def main() -> None:
    engine, listener = Engine(), socket.create_server(("127.0.0.1", 0))
    runner = web.ServerRunner(web.Server(engine.handle, access_log=None))
    await runner.setup()
    await web.SockSite(runner, listener, backlog=1024).start()
    print(listener.getsockname()[1], flush=True)
    await engine.decode()


if __name__ == "__main__":
    asyncio.run(main())
