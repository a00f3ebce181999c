# SPDX-License-Identifier: Apache-2.0
"""What an episode in the real Claude Code and Codex costs the trainer.

Each client plays the first task of examples/rl/repair. A scripted policy reasons and makes one call
in each of thirteen turns, in Qwen 3.5's published template with SmolLM2's tokenizer.
"""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.agents.tokenizing import TEMPLATES, write_tokenizer
from bench.figures import Figure
from yeto.rl.prompts.chat import ChatTokenizer

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.agents import repair
from shared.agents.teacher import Call
from shared.rl.rl_agent_fixtures import WordEngine

TEMPLATE = "qwen3_5_think"
# What a launch chooses for an agent by default.
LIMITS = "--rollout-max-prompt-len=32768", "--rollout-max-response-len=32768"
REASONING = "The test tells me whether this is right.\n</think>\n\n"


def as_xml(call: Call) -> str:
    values = "".join(f"<parameter={k}>\n{value}\n</parameter>\n" for k, value in call.input.items())
    return f"<tool_call>\n<function={call.name}>\n{values}</function>\n</tool_call>"


def figures() -> Iterator[str]:
    ratios = []
    with tempfile.TemporaryDirectory() as scratch:
        chat = ChatTokenizer(write_tokenizer(Path(scratch, "model"), TEMPLATE, TEMPLATES[TEMPLATE]))
        for client in "claude", "codex":
            replies = [*map(as_xml, repair.long_repair(client)), "I fixed the index."]
            engine = WordEngine(chat, [f"{REASONING}{one}<|im_end|>" for one in replies])
            episode = repair.play(client, chat, engine, *LIMITS)
            if episode.metadata.get("answer_to_grade") != repair.TASK["canonical_solution"]:
                raise RuntimeError(episode.error or f"{client} did not repair the program")
            trained = sum(len(sample.ids) for sample in episode.samples)
            context, _, reply = engine.calls[-1]
            spoken = len(context) + len(reply.ids)
            ratios.append(trained / spoken)
            yield f"{client}: {len(replies)} turns, {trained} tokens trained of {spoken}"
    yield Figure("rl/harness_tokens", "x the conversation's", limit=1.1).line([max(ratios)])
