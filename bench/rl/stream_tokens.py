# SPDX-License-Identifier: Apache-2.0
"""The tokens that a worker's engine pool receives per CPU second, over those with an event for each
token. The server is stream_server.py, and the figure is the lower of SGLang's and vLLM's format.

256 responses of 256 to 768 tokens are generated at once, at up to 20,000 tokens/s. A second figure
is the share of unfinished tokens that the server has not sent after a preemption notice. As in
preemption.py, that comes after 9,000 tokens of 64 responses."""

import asyncio
import json
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import aiohttp

from bench.figures import Figure
from bench.rl.preemption import NOTICE_TOKENS
from bench.rl.stream_server import TOKENS
from yeto.engines import Pool, open_engines
from yeto.generation.journal import Journal
from yeto.learner.options import parse
from yeto.rl.ports import Generation, Sampling

ENGINES, REPEATS = ("sglang", "vllm"), 3
AT_ONCE, RESPONSES = 256, 384
PROMPT = list(range(3, 259))
SAMPLING = Sampling(512, (1, 2))


@asynccontextmanager
async def open_pool(engine: str) -> AsyncIterator[tuple[Pool, str]]:
    """With the URL of its server."""
    command = [sys.executable, str(Path(__file__).with_name("stream_server.py"))]
    with (
        tempfile.TemporaryDirectory() as name,
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server,
    ):
        assert server.stdout
        folder, url = Path(name), f"http://127.0.0.1:{server.stdout.readline().strip()}"
        (folder / "config.json").write_text(json.dumps({"model_type": "llama"}))
        flags = [f"--model={folder}", "--training-mode=rl", "--data=unused", "--out-dir=unused"]
        flags += ["--reward-function=math", "--device=cpu", "--tuning=full"]
        options = parse([*flags, f"--rollout-engine={engine}", f"--rollout-url={url}"])
        try:
            async with open_engines(options, folder, folder, [0], False) as pool:
                await pool.activate(None)
                yield pool, url
        finally:
            server.kill()


async def tokens_per_cpu_second(engine: str, sampling: Sampling) -> float:
    draw = random.Random(1)
    lengths = [draw.randint(256, 768) for _ in range(RESPONSES)]
    places = asyncio.Semaphore(AT_ONCE)
    async with open_pool(engine) as (pool, _):

        async def respond(length: int) -> Generation:
            async with places:
                return await pool.generate(PROMPT, replace(sampling, max_tokens=length))

        start = time.process_time()
        responses = await asyncio.gather(*map(respond, lengths))
        seconds = time.process_time() - start
    for new, length in zip(responses, lengths, strict=True):
        assert list(zip(new.ids, new.logprobs, strict=True)) == TOKENS[:length]
    return sum(lengths) / seconds


async def share_lost_at_notice() -> float:
    journals = [Journal() for _ in range(64)]
    async with open_pool("sglang") as (pool, url), aiohttp.ClientSession(url) as session:

        async def generated() -> int:
            async with session.get("/generated") as answer:
                return int((await answer.json())["generated"])

        samplings = [replace(SAMPLING, journal=one) for one in journals]
        requests = [asyncio.create_task(pool.generate(PROMPT, one)) for one in samplings]
        while await generated() < NOTICE_TOKENS:
            await asyncio.sleep(0.01)  # Polls the count.
        await pool.end_generation()  # As the worker does.
        for request in requests:
            request.cancel()
        await asyncio.wait(requests)
        total = await generated()
    kept = sum(len(call.ids) for journal in journals for call in journal.calls())
    return 1 - kept / total


def figures() -> Iterator[str]:
    ratios = []
    for _ in range(REPEATS):
        by_engine = []
        for engine in ENGINES:
            each, ours = (
                asyncio.run(tokens_per_cpu_second(engine, sampling))
                for sampling in (replace(SAMPLING, stream_interval=1), SAMPLING)
            )
            yield f"{engine}: {ours:,.0f} tokens per CPU second, and {each:,.0f} with one per event"
            by_engine.append(ours / each)
        ratios.append(min(by_engine))
    yield Figure("rl/stream_tokens", "x an event per token, simulated", goal=5).line(ratios)
    lost = Figure("rl/stream_unsent_at_notice", "of the unfinished tokens, simulated", limit=0.1)
    yield lost.line([asyncio.run(share_lost_at_notice()) for _ in range(REPEATS)])
