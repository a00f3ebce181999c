# SPDX-License-Identifier: Apache-2.0
"""The default agent: one response to the prompt."""

import numpy as np

from yeto.rl.chat import ChatTokenizer
from yeto.rl.ports import Engine, Generation, Sampling
from yeto.rl.samples import Episode, Prompt, Sample, VersionSpan


class SingleTurn:
    def __init__(self, engine: Engine, chat: ChatTokenizer) -> None:
        self._engine = engine
        self._chat = chat

    async def run(self, prompt: Prompt, sampling: Sampling) -> Episode:
        new = await self._engine.generate(prompt.ids, sampling)
        return episode_of(prompt, new, sampling, self._chat)


def episode_of(prompt: Prompt, new: Generation, sampling: Sampling, chat: ChatTokenizer) -> Episode:
    start = len(prompt.ids)
    sample = Sample(
        ids=np.array([*prompt.ids, *new.ids], np.int32),
        loss_mask=np.arange(start + len(new.ids)) >= start,
        logprobs=np.array([*[0.0] * start, *new.logprobs], np.float32),
        versions=[VersionSpan(start + b, start + e, v) for b, e, v in new.versions],
    )
    stopped = bool(new.ids) and new.ids[-1] in sampling.stop_ids
    text = chat.decode(new.ids[:-1] if stopped else new.ids)
    message = {"role": "assistant", "content": text}
    return Episode([sample], new.finish, text=text, messages=[message])
