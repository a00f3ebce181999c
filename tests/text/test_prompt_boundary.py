# SPDX-License-Identifier: Apache-2.0
"""A trained row starts with the tokens that Transformers gives its prompt alone."""

from itertools import product

import pytest
from shared.data.encoders import chat
from shared.models.chat_fixtures import CHATML, talk
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from yeto.text.sample import Encoder, TextOptions
from yeto.text.tokenizer import adopt

ENDINGS = ["", ":", ": ", ":  ", "\n", "\n\n", " go"]
ANSWERS = ["good", " good", "\ngood", "od", "7"]
SPLITTERS = {
    "bytes": (pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()),
    "words": (pre_tokenizers.Metaspace(), decoders.Metaspace()),
}


@pytest.fixture(params=SPLITTERS)
def tokenizer(request):
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer, backend.decoder = SPLITTERS[request.param]
    texts = [f"the mood{end}{answer}" for end, answer in product(ENDINGS, ["", *ANSWERS])]
    special = ["<|im_start|>", "<|im_end|>", "<think>", "</think>"]
    trainer = trainers.BpeTrainer(special_tokens=special, show_progress=False)
    backend.train_from_iterator([*texts, "user assistant 0"], trainer)
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|im_end|>")


def is_cut(tokenizer, encoder, row, prompt_ids, text):
    """Checks the row. Returns whether it has other tokens than its text as a whole."""
    (result,) = encoder.encode([row])
    (sample,) = result.samples
    together = tokenizer.encode(text)
    assert not result.notes and sample.ids[: len(prompt_ids)] == prompt_ids, row
    assert tokenizer.decode(sample.ids) == tokenizer.decode(together), row
    assert sample.spans[0].begin == len(prompt_ids), row
    assert (sample.ids == together) == (together[: len(prompt_ids)] == prompt_ids), row
    return sample.ids != together


def test_completions(tokenizer):
    encoder = Encoder(adopt(tokenizer), TextOptions())
    verdicts = set()
    for ending, answer in product(ENDINGS, ANSWERS):
        prompt = f"the mood{ending}"
        row = {"kind": "completion", "prompt": prompt, "completion": answer}
        text = f"{prompt}{answer}<|im_end|>"
        verdicts.add(is_cut(tokenizer, encoder, row, tokenizer.encode(prompt), text))
    assert verdicts == {True, False}


def test_conversations(tokenizer):
    verdicts = set()
    for template in [CHATML, CHATML.replace("\n", "\n\n"), CHATML.replace("\n", ": ")]:
        tokenizer.chat_template = template
        encoder = Encoder(adopt(tokenizer), TextOptions())
        prompt = tokenizer.apply_chat_template(talk("mood"), add_generation_prompt=True).input_ids
        for answer in ANSWERS:
            messages = talk("mood", answer)
            text = tokenizer.apply_chat_template(messages, tokenize=False)
            verdicts.add(is_cut(tokenizer, encoder, chat(messages), prompt, text))
    assert verdicts == {True, False}
