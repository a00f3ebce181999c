# SPDX-License-Identifier: Apache-2.0
"""Prompt tokens that eight engines compute for episodes of twelve turns, over those of one engine.

The pool and the agent loop are the real ones, and are kept at their full concurrency. Each server
is simulated, with the `hf` engine's routes, a limited batch and an unlimited prefix cache."""

import asyncio
import json
import random
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import fmean
from typing import Any

from aiohttp import web

from bench.figures import Figure
from scripts import demo_model
from yeto.engines import open_engines
from yeto.learner.options import parse
from yeto.rl.agents import open_agent
from yeto.rl.ports import Agent, Policy, Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Prompt

TURNS = 12
GROUPS = 64
GROUP_SIZE = 4
CONCURRENCY = 128
REPLY_SECONDS = 0.4  # The mean; a tool takes a quarter of that.


class Walk:
    """Each observation has about 50 tokens, which follow from the replies."""

    def reset(self, seed: int) -> None:
        self.history = [str(seed)]

    async def step(self, text: str) -> tuple[str, float, bool]:
        self.history.append(text)
        chance = random.Random(" ".join(self.history))
        await asyncio.sleep(chance.expovariate(4 / REPLY_SECONDS))  # The simulated tool works.
        return chance.randbytes(30).hex(), 0.0, len(self.history) > TURNS


class SimulatedServer:
    def __init__(self, chat: ChatTokenizer, batch_size: int) -> None:
        self.requests = 0
        self.prefilled = 0
        self._chat = chat
        self._batch = asyncio.Semaphore(batch_size)
        self._prefixes: dict[int, Any] = {}

    async def listen(self, stack: AsyncExitStack) -> str:
        runner = web.ServerRunner(web.Server(self._answer))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return f"http://127.0.0.1:{runner.addresses[0][1]}"

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        if request.path != "/generate":
            return web.Response()
        body = await request.json()
        chance = random.Random(body["seed"])
        reply = self._chat.encode(f"go to {chance.randrange(1000)}<|im_end|>")
        self.requests += 1
        self.prefilled += self._cache(body["ids"])
        self._cache(body["ids"] + reply)
        async with self._batch:
            await asyncio.sleep(chance.expovariate(1 / REPLY_SECONDS))  # The simulated decoding.
        event = {"tokens": [[token, -1.0] for token in reply]}
        return web.Response(text=f"data: {json.dumps(event)}\n\n")

    def _cache(self, ids: list[int]) -> int:
        """Returns how many of the tokens were not cached."""
        node, new = self._prefixes, 0
        for token in ids:
            new += token not in node
            node = node.setdefault(token, {})
        return new


async def play_groups(agent: Agent, chat: ChatTokenizer, positions: Iterator[int]) -> None:
    for position in positions:
        prompt = Prompt([], f"Task {position}", {}, f"bench:{position}")
        seeds = range(position * GROUP_SIZE, (position + 1) * GROUP_SIZE)
        group = [Sampling(2000, chat.stop_ids, seed=seed, group=str(position)) for seed in seeds]
        for episode in await asyncio.gather(*(agent.run(prompt, one) for one in group)):
            if episode.finish != "stop":
                raise RuntimeError(f"an episode ended with {episode.finish}: {episode.error}")


async def measure(base: Path, count: int) -> list[SimulatedServer]:
    chat = ChatTokenizer(base)
    servers = [SimulatedServer(chat, CONCURRENCY // count) for _ in range(count)]
    flags = ["--training-mode=rl", f"--model={base}", "--data=unused", "--out-dir=unused"]
    flags += ["--device=cpu", "--rollout-engine=hf", "--tuning=full", f"--rl-env={__name__}:Walk"]
    flags += [f"--n-samples-per-prompt={GROUP_SIZE}", f"--rollout-concurrency={CONCURRENCY}"]
    flags += ["--rollout-max-response-len=2000"]
    async with AsyncExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        options = parse(flags + [f"--rollout-url={await one.listen(stack)}" for one in servers])
        engine = await stack.enter_async_context(open_engines(options, base, scratch, [0], False))
        await engine.activate(Policy(base, 0, False))
        await engine.until_serving()
        agent = await stack.enter_async_context(open_agent(options, engine, chat))
        positions = iter(range(GROUPS))
        players = [play_groups(agent, chat, positions) for _ in range(CONCURRENCY // GROUP_SIZE)]
        await asyncio.gather(*players)
    return servers


def figures() -> Iterator[str]:
    base = demo_model.fetch()
    (alone,) = asyncio.run(measure(base, 1))
    eight = asyncio.run(measure(base, 8))
    prefilled = sum(server.prefilled for server in eight)
    requests = [server.requests for server in eight]
    yield f"prefilled tokens: {prefilled:,} on eight engines, {alone.prefilled:,} on one"
    yield f"the busiest engine had {max(requests) / fmean(requests):.2f} x the mean of requests"
    yield Figure("rl/prefill_m8", "x one engine's", limit=1.2).line([prefilled / alone.prefilled])
