# SPDX-License-Identifier: Apache-2.0
"""The default agent: one response to the prompt."""

import random
import re
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.rl.ports import Engine, Generation, Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Episode, Prompt, Sample, VersionSpan

_PIECE_TOKENS_MIN = 32
_ESCAPES = {"n": "\n", "\\": "\\"}


def stop_strings(options: Options) -> list[str]:
    """The values of --rollout-stop, with their escapes replaced."""
    given = options.rollout_stop or ()
    if not all(given):
        raise YetoError("E_TYPE", "--rollout-stop is empty", hint=r"write a line break as \n")
    return [re.sub(r"\\([n\\])", lambda match: _ESCAPES[match[1]], one) for one in given]


def with_images(sampling: Sampling, prompt: Prompt) -> Sampling:
    if not (images := prompt.images):
        return sampling
    stop_ids = sorted({*sampling.stop_ids, *images.placeholders})
    return replace(sampling, stop_ids=stop_ids, images=images)


class SingleTurn:
    def __init__(self, engine: Engine, chat: ChatTokenizer, stop: Sequence[str] = ()) -> None:
        self._engine = engine
        self._chat = chat
        self._stop = stop

    async def run(self, prompt: Prompt, sampling: Sampling) -> Episode:
        sampling = with_images(sampling, prompt)
        generate = self._generate_until_stop if self._stop else self._engine.generate
        return episode_of(prompt, await generate(prompt.ids, sampling), sampling, self._chat)

    async def _generate_until_stop(self, prompt: Sequence[int], sampling: Sampling) -> Generation:
        """Ends with the token that completes a stop string. Engines see only ids, so the response
        is generated in pieces that each add a quarter, and what follows that token is discarded."""
        ids: list[int] = []
        logprobs: list[float] = []
        spans: list[VersionSpan] = []
        seeds = random.Random(sampling.seed)

        def has_stop(count: int) -> bool:
            text = self._chat.decode(ids[:count], special=True)
            return any(stop in text for stop in self._stop)

        while True:
            start = len(ids)
            count = min(max(_PIECE_TOKENS_MIN, start // 4), sampling.max_tokens - start)
            piece = replace(sampling, max_tokens=count, seed=seeds.getrandbits(31))
            new = await self._engine.generate([*prompt, *ids], piece)
            ids += new.ids
            logprobs += new.logprobs
            spans += [VersionSpan(start + b, start + e, v) for b, e, v in new.versions]
            if has_stop(len(ids)):
                end = bisect_left(range(len(ids)), True, lo=start, key=has_stop)
                spans = [VersionSpan(b, min(e, end), v) for b, e, v in spans if b < end]
                return Generation(ids[:end], logprobs[:end], spans, "stop")
            if new.finish == "stop" or len(new.ids) < count or len(ids) == sampling.max_tokens:
                return Generation(ids, logprobs, spans, new.finish)


def episode_of(prompt: Prompt, new: Generation, sampling: Sampling, chat: ChatTokenizer) -> Episode:
    start = len(prompt.ids)
    sample = Sample(
        ids=np.array([*prompt.ids, *new.ids], np.int32),
        loss_mask=np.arange(start + len(new.ids)) >= start,
        logprobs=np.array([*[0.0] * start, *new.logprobs], np.float32),
        versions=[VersionSpan(start + b, start + e, v) for b, e, v in new.versions],
    )
    stopped = bool(new.ids) and new.ids[-1] in sampling.stop_ids
    message = chat.decode_message(prompt.ids, new.ids[:-1] if stopped else new.ids)
    return Episode([sample], new.finish, text=message["content"], messages=[message])
