# SPDX-License-Identifier: Apache-2.0
"""A conversation with tools means the same however a dataset spells it."""

import json
import random
import re
from collections import defaultdict
from itertools import pairwise

import pytest
from shared.data import spellings
from shared.data.served_prompts import Training
from shared.models.template_models import PUBLISHED, published_model, shape_model, write_model

from yeto.rl.agents.replies import ReplyParser
from yeto.rl.prompts.chat import ChatTokenizer, normalised

SPELLINGS = [spellings.openai, spellings.anthropic, spellings.sharegpt, spellings.hermes]
TURNS = "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|end|>{% endfor %}"
ASKS = "{% if add_generation_prompt %}<|assistant|>"
# As Phi's, which ends a conversation with EOS, and OLMo's, whose prompt opens the reasoning.
SMALL = {
    "closing": TURNS + ASKS + "{% else %}{{ eos_token }}{% endif %}",
    "inline": TURNS + ASKS + "<think>{% endif %}",
}


def train(folder, model, talks, spell, **flags):
    """The run, and the examples of each row: their ids, and the ranges that are trained."""
    rows = folder / f"{spell.__name__}.jsonl"
    rows.write_text("".join(json.dumps(spell(talk)) + "\n" for talk in talks))
    training = Training(rows, model, folder, **flags)
    examples = defaultdict(list)
    for index in range(training.cache.rows):
        ids, spans = training.cache.row(index)
        examples[training.cache.place(index)].append((ids.tolist(), [one[:2] for one in spans]))
    return training, list(examples.values())


def shown(training, examples):
    def marked(ids, spans):
        cuts = [0, *(cut for span in spans for cut in span), len(ids)]
        return "¦".join(training.served.decode(ids[a:b]) for a, b in pairwise(cuts))

    return [marked(*example) for row in examples for example in row]


def check_meaning(result, talk, examples, lists_tools):
    chat = ChatTokenizer(result)
    parser = ReplyParser(chat)
    turns = [(ids[:begin], ids[begin:end]) for ids, spans in examples for begin, end in spans]
    prompts = [chat.decode(prompt, special=True) for prompt, _ in turns]
    targets = [chat.decode(target[:-1], special=True) for _, target in turns]
    drawn = [call for answer in talk.answers for call in answer.calls]
    if parser.reads_calls:
        replies = [
            parser.parse(*pair, spellings.TOOLS) for pair in zip(prompts, targets, strict=True)
        ]
        parsed = [call._asdict() for reply in replies for call in reply.calls]
        # A template without parallel calls gets only the first of those that have no results.
        is_cut = talk.answers[-1].calls and len(parsed) == 1
        assert parsed == [call.json for call in drawn[: 1 if is_cut else None]], targets
    if not talk.answers[-1].calls:
        assert re.findall(r"found\d+", prompts[-1]) == [call.result for call in drawn]
    assert prompts[-1].count("Looks it up.") == len(spellings.TOOLS) * lists_tools
    assert "access to any functions" not in prompts[-1]  # As OLMo's template says by default.
    for answer in talk.answers:
        assert answer.calls or any(one.rstrip().endswith(answer.text) for one in targets), targets
        assert any(answer.reasoning in one for one in targets), targets

    # What a client sends to `yeto serve` before each answer.
    sent = list(map(normalised, spellings.openai(talk)["messages"]))
    for index in (i for i, message in enumerate(sent) if message["role"] == "assistant"):
        asked = chat.encode_chat(chat.as_trained(sent[:index], spellings.TOOLS), spellings.TOOLS)
        assert chat.decode(asked, special=True) in prompts
        assert asked in [prompt for prompt, _ in turns]


def check_spellings(folder, model, seed, thinks, rows, lists_tools=True):
    flags = {"strict": True} if lists_tools else {"max_dropped": 100}  # Else they are refused.
    rng = random.Random(seed)
    for rounds, more in [(3, []), (0, [spellings.xlam])]:
        talks = [spellings.draw(rng, thinks, rounds) for _ in range(rows if rounds else 3)]
        first, expected = train(folder, model, talks, SPELLINGS[0], **flags)
        for spell in more or SPELLINGS[1:]:
            training, examples = train(folder, model, talks, spell, **flags)
            assert shown(training, examples) == shown(first, expected), spell.__name__
            assert examples == expected, spell.__name__
        for talk, examples in zip(talks, expected, strict=True):
            check_meaning(first.result, talk, examples, lists_tools)


@pytest.mark.parametrize(("name", "thinks"), [("qwen", 0.5), ("closing", 0), ("inline", 0.5)])
def test_all_spellings_are_trained_and_served_alike(name, thinks, tmp_path):
    if name in SMALL:
        model = write_model(tmp_path / "model", SMALL[name], ["<|endoftext|>", "<|end|>"])
    else:
        model = shape_model(tmp_path, name)
    check_spellings(tmp_path, model, 1, thinks, rows=5)


# Their templates write no reasoning for an answer, so rows that have some are refused.
WITHOUT_REASONING = (
    *("llama3", "qwen2", "qwen3_coder", "qwen3_instruct", "gemma3"),
    *("deepseek_r1", "deepseekv3", "phi3"),
)


@pytest.mark.slow(reason="builds six token caches for each template")
@pytest.mark.parametrize("name", PUBLISHED)
def test_every_family_trains_all_spellings_alike(name, tmp_path):
    is_plain = name.startswith(WITHOUT_REASONING) or name in ("gemma4", "lfm2", "phi4", "phi4_mini")
    model = published_model(tmp_path, name)
    check_spellings(tmp_path, model, name, 0 if is_plain else 0.5, 12, name != "deepseekv3_v6")
