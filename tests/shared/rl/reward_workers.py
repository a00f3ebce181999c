# SPDX-License-Identifier: Apache-2.0
"""Scores responses with reward functions in real worker processes."""

import asyncio
import textwrap
from dataclasses import replace
from pathlib import Path

import numpy as np

from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl
from yeto.rl.rewards import check_rewards, open_rewards
from yeto.rl.samples import Episode, Sample, VersionSpan

SUM = {"prompt": "2+7=", "answer": 9}


class Run:
    """One prompt, and reward functions in mine.py of the current directory."""

    def __init__(self, code="", names=("mine:f",), flags=(), row=SUM):
        Path("mine.py").write_text(textwrap.dedent(code))
        named = [word for name in names for word in ("--reward-function", name)]
        self.options = rl_options(write_jsonl(Path("p.jsonl"), [row]), *named, *flags)
        self.prompts = open_prompts(self.options)
        self.prompt = self.prompts.at(0)

    def episode(self, text, **changes):
        ids = [*self.prompt.ids, *self.prompts.chat.encode(f"{text}<|im_end|>")]
        mask = np.arange(len(ids)) >= len(self.prompt.ids)
        span = VersionSpan(len(self.prompt.ids), len(ids), 3)
        sample = Sample(np.array(ids, np.int32), mask, np.zeros(len(ids), np.float32), [span])
        return replace(Episode([sample], "stop", text=text), **changes)

    def groups(self, *groups):
        """Scores the groups one after the other, in the same pool."""

        async def score():
            async with open_rewards(self.options, self.prompts.chat) as rewards:
                return [await rewards.score(self.prompt, episodes) for episodes in made]

        made = [[self.episode(e) if isinstance(e, str) else e for e in group] for group in groups]
        return asyncio.run(score())

    def score(self, *episodes):
        return self.groups(episodes)[0]

    def rewards(self, *episodes):
        return [episode.reward for episode in self.score(*episodes)]

    def check(self):
        return check_rewards(self.options, self.prompts)
