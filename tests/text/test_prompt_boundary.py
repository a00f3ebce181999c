# SPDX-License-Identifier: Apache-2.0
"""A row is noted exactly if Transformers gives its prompt other tokens than training does."""

from itertools import product

import pytest
from shared.data.encoders import chat
from shared.models.chat_fixtures import CHATML, QWEN3, talk
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from yeto.text.sample import Encoder, TextOptions
from yeto.text.tokenizer import adopt

ENDINGS = ["", ":", ": ", ":  ", "\n", "\n\n", " go"]
ANSWERS = ["good", " good", "\ngood", "od", "7"]
SPLITTERS = {
    "bytes": pre_tokenizers.ByteLevel(add_prefix_space=False),
    "words": pre_tokenizers.Metaspace(),
}


@pytest.fixture(params=SPLITTERS)
def tokenizer(request):
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = SPLITTERS[request.param]
    texts = [f"the mood{end}{answer}" for end, answer in product(ENDINGS, ["", *ANSWERS])]
    special = ["<|im_start|>", "<|im_end|>", "<think>", "</think>"]
    trainer = trainers.BpeTrainer(special_tokens=special, show_progress=False)
    backend.train_from_iterator([*texts, "user assistant"], trainer)
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|im_end|>")


def is_noted(encoder, row, prompt_ids):
    (result,) = encoder.encode([row])
    differs = result.samples[0].ids[: len(prompt_ids)] != prompt_ids
    assert ("prompt-boundary" in dict(result.notes)) == differs, row
    return differs


def test_completions(tokenizer):
    encoder = Encoder(adopt(tokenizer), TextOptions())
    verdicts = set()
    for ending, answer in product(ENDINGS, ANSWERS):
        row = {"kind": "completion", "prompt": f"the mood{ending}", "completion": answer}
        verdicts.add(is_noted(encoder, row, tokenizer.encode(row["prompt"])))
    assert verdicts == {True, False}


def test_conversations(tokenizer):
    templates = [CHATML, QWEN3, CHATML.replace("\n", "\n\n"), CHATML.replace("\n", ": ")]
    # The space before an answer is not part of this generation prompt.
    templates.append(templates[-1].replace("assistant: ", "assistant:"))
    verdicts = set()
    for template in templates:
        tokenizer.chat_template = template
        encoder = Encoder(adopt(tokenizer), TextOptions())
        prompt = tokenizer.apply_chat_template(talk("mood"), add_generation_prompt=True).input_ids
        verdicts |= {is_noted(encoder, chat(talk("mood", one)), prompt) for one in ANSWERS}
    assert verdicts == {True, False}
