# SPDX-License-Identifier: Apache-2.0
"""Writes the self-test's random models, their tokenizer and generated rows."""

import json
import random
from collections.abc import Mapping, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import torch

from yeto.kernels.cudnn_attention import LONG_ROW
from yeto.self_test.quantized import write_quantized

LONG_SEQ_LEN = LONG_ROW + 256  # A long row has enough tokens for cuDNN's attention.
_WORDS = [f"w{index}" for index in range(254)]
_END, _UNKNOWN = "<end>", "<unknown>"
# Heads of 64 and grouped keys, so that a GPU takes the kernels that it takes for real models. The
# weights are large enough for attention to depend on the tokens.
_SIZES = dict(
    vocab_size=len(_WORDS) + 2, hidden_size=128, intermediate_size=192, num_hidden_layers=2,
    num_attention_heads=4, num_key_value_heads=2, head_dim=64, initializer_range=0.06,
    bos_token_id=None, eos_token_id=len(_WORDS), pad_token_id=None,
)  # fmt: skip
# In 16 bits every expert is used, because rounding could change which ones a token is routed to.
MODELS: dict[str, dict[str, Any]] = {
    "llama": {"tie_word_embeddings": True, "max_position_embeddings": 2 * LONG_ROW},
    "mistral": {"sliding_window": 16},
    "gpt_oss": {"sliding_window": 16, "num_local_experts": 2, "num_experts_per_tok": 2},
    "qwen3_5_text": dict(
        layer_types=["linear_attention", "full_attention"], linear_num_key_heads=1,
        linear_num_value_heads=2, linear_key_head_dim=64, linear_value_head_dim=64,
    ),
    "granitemoehybrid": dict(
        layer_types=["mamba", "attention"], num_local_experts=0, shared_intermediate_size=192,
        mamba_n_heads=4, mamba_d_state=32, mamba_chunk_size=64, head_dim=32,
    ),
    "qwen3_moe": {"num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 32},
}  # fmt: skip


def write_inputs(folder: Path, kinds: Mapping[str, dict[str, Any]] | None = None) -> None:
    """Writes rows.jsonl, and a folder for each model type. Weights are stored in bf16. `kinds`
    replaces the usual model types, and has the changes to the configuration of each."""
    write_models(folder, kinds or MODELS)
    write_rows(folder, words=(4, 40))
    if not kinds:
        write_quantized(folder)
        write_counting(folder / "long.jsonl", [LONG_ROW + 50 * n for n in range(1, 4)])


def write_counting(path: Path, lengths: Sequence[int]) -> list[str]:
    """Writes and returns texts of so many words, in an order that a model quickly learns."""
    draw = random.Random(path.name)
    starts = [draw.randrange(len(_WORDS)) for _ in lengths]
    texts = [
        " ".join(islice(cycle(_WORDS), start, start + length))
        for start, length in zip(starts, lengths, strict=True)
    ]
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts), encoding="utf-8")
    return texts


def write_models(folder: Path, kinds: Mapping[str, dict[str, Any]]) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

    vocabulary = {word: index for index, word in enumerate([*_WORDS, _END, _UNKNOWN])}
    words = Tokenizer(models.WordLevel(vocabulary, _UNKNOWN))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token=_END, unk_token=_UNKNOWN)
    torch.manual_seed(0)
    for model_type, changes in kinds.items():
        config = AutoConfig.for_model(model_type, **(_SIZES | changes))
        model = AutoModelForCausalLM.from_config(config, trust_remote_code=False)
        model.bfloat16().save_pretrained(folder / model_type)
        tokenizer.save_pretrained(folder / model_type)


def write_rows(folder: Path, words: tuple[int, int]) -> None:
    draw = random.Random(0)

    def text() -> str:
        return "".join(f" {word}" for word in draw.choices(_WORDS, k=draw.randint(*words)))

    rows = (json.dumps({"prompt": text(), "completion": text()}) + "\n" for _ in range(64))
    (folder / "rows.jsonl").write_text("".join(rows), encoding="utf-8")
