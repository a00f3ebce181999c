# SPDX-License-Identifier: Apache-2.0
"""A scripted engine and small tokenizers for the tests of agents."""

import asyncio
import re
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path

from shared.models.chat_fixtures import make_tokenizer
from shared.models.template_shapes import SHAPES
from shared.paths import ROOT
from yeto.learner.options import parse
from yeto.rl.agents import open_agent
from yeto.rl.ports import Generation, Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Prompt, VersionSpan

EXAMPLES = ROOT / "examples" / "rl"
QUESTION = [{"role": "user", "content": "What is 6 * 7?"}]

_QWEN = SHAPES["qwen"].template
_JSON_CALL = _QWEN[_QWEN.index("{{- '<tool_call>") : _QWEN.index("{{- '}\\n</tool_call>' }}")]
_XML_CALL = (
    "{{- '<tool_call>\\n<function=' + call.function.name + '>\\n' }}"
    "{%- for key, value in call.function.arguments.items() %}"
    "{{- '<parameter=' + key + '>\\n' + value | string + '\\n</parameter>\\n' }}{%- endfor %}"
)
_QWEN_XML = _QWEN.replace(_JSON_CALL, _XML_CALL).replace("'}\\n</tool", "'</function>\\n</tool")


@cache
def make_chat(shape):
    """`shape` is one of chat_fixtures, or qwen-xml, which writes calls as Qwen3.5 does."""
    family = shape.removesuffix("-xml")
    tokenizer = make_tokenizer(family)
    with tempfile.TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        ends = tokenizer.convert_tokens_to_ids(list(SHAPES[family].ends))
        Path(folder, "generation_config.json").write_text(f'{{"eos_token_id": {ends}}}')
        return ChatTokenizer(folder, _QWEN_XML if shape == "qwen-xml" else None)


class ScriptedEngine:
    """Gives its replies in turn, one character a token. No tokenizer would cut them so, and
    therefore a reply that is tokenized again has other ids. The version is the call's number."""

    def __init__(self, chat, replies):
        self._replies = [self._spell(chat, reply) for reply in replies]
        self._unfinished = {}
        self.calls = []  # The context, the sampling and the generation of each.

    @staticmethod
    def _spell(chat, text):
        added = "|".join(map(re.escape, chat.tokenizer.added_tokens().values()))
        return [
            i for piece in re.findall(f"{added}|.", text, re.DOTALL) for i in chat.encode(piece)
        ]

    async def generate(self, ids, sampling):
        rest = self._unfinished.pop(tuple(ids), None) or self._replies.pop(0)
        await asyncio.sleep(0)  # Lets other requests run, as a real engine does.
        new = rest[: sampling.max_tokens]
        if len(new) < len(rest):
            self._unfinished[(*ids, *new)] = rest[len(new) :]
        logprobs = [-(len(ids) + k) / 1024 for k in range(len(new))]
        finish = "stop" if new[-1] in sampling.stop_ids else "length"
        generation = Generation(new, logprobs, [VersionSpan(0, len(new), len(self.calls))], finish)
        self.calls.append((list(ids), sampling, generation))
        return generation


class WordEngine(ScriptedEngine):
    """Cuts its replies into the tokens that a model would."""

    @staticmethod
    def _spell(chat, text):
        return chat.encode(text)


def agent_options(**changes):
    flags = "--training-mode=rl --model=m --data=d --check --rl-episode-timeout=60"
    flags += " --rollout-max-prompt-len=1024 --rollout-max-response-len=512"
    return replace(parse(flags.split()), **changes)


def run_episodes(chat, engine, options, columns=None, count=1, prompt=QUESTION):
    """Runs `count` episodes, one after the other."""

    async def main():
        row = Prompt([], prompt, columns or {}, "rows.jsonl:1")
        sampling = Sampling(options.rollout_max_response_len, chat.stop_ids, 0.7, seed=1)
        async with open_agent(options, engine, chat) as agent:
            return [await agent.run(row, sampling) for _ in range(count)]

    return asyncio.run(main())


def assert_exact(episode, engine):
    """Every generated token has a loss once, after the context that the engine saw, and with the
    engine's log-prob and version. No other token has one."""
    generated = [
        ([*context, *new.ids[: k + 1]], new.logprobs[k], new.versions[0].version)
        for context, _, new in engine.calls
        for k in range(len(new.ids))
    ]
    trained = []
    for sample in episode.samples:
        versions = {at: span.version for span in sample.versions for at in range(*span[:2])}
        assert sorted(versions) == sample.loss_mask.nonzero()[0].tolist()
        assert not sample.logprobs[~sample.loss_mask].any()
        trained += [
            (sample.ids[: at + 1].tolist(), sample.logprobs[at], v) for at, v in versions.items()
        ]
    assert sorted(trained) == sorted(generated)
