# SPDX-License-Identifier: Apache-2.0
"""A tiny random model for which the clients' prompts are short."""

import json
from collections.abc import Iterator
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast, Qwen3Config, Qwen3ForCausalLM

from shared.models.template_shapes import SHAPES

_LONG_TEXT = 300  # Characters. Instructions are longer, and calls and their results are shorter.


def _strings(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value.strip()
    elif isinstance(value, dict | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _strings(one)


def compact_tokenizer(requests: list, long_text: int = _LONG_TEXT) -> PreTrainedTokenizerFast:
    """A small BPE with a template like Qwen 3's. Each long text of `requests` is one token, so a
    prompt has 2,000 to 3,000 tokens instead of up to 21,000."""
    text = json.dumps(requests)
    long = sorted({one for one in _strings(requests) if len(one) > long_text}, key=len)[::-1]
    escaped = [json.dumps(one, ensure_ascii=False)[1:-1] for one in long]
    for one in long:
        text = text.replace(json.dumps(one)[1:-1], "")
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=2000, initial_alphabet=alphabet, show_progress=False)
    shape = SHAPES["qwen"]
    backend.train_from_iterator([text, shape.template], trainer)
    backend.add_special_tokens(list(shape.specials))
    backend.add_tokens([*shape.plain, *long, *escaped])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token=shape.eos, chat_template=shape.template
    )


def write_model(folder: Path, tokenizer: PreTrainedTokenizerFast, **settings: object) -> Path:
    """`settings` are further values of its config."""
    config = dict(
        vocab_size=len(tokenizer),
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=1,
        num_key_value_heads=1,
        head_dim=32,
        max_position_embeddings=262144,
        eos_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(0)
    model = Qwen3ForCausalLM(Qwen3Config(**config | settings))
    # LoRA does not train the output layer, which must be large enough for confident answers.
    torch.nn.init.normal_(model.lm_head.weight, std=0.2)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder
