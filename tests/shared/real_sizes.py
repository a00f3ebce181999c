# SPDX-License-Identifier: Apache-2.0
"""Random models with published sizes, and rows for them. Nothing is downloaded."""

import json
import math
import random
import string
from itertools import chain, islice, product

SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
_BYTES = 256
_TINY_VOCABULARY = 2048
_TINY = {
    "hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 16, "vocab_size": _TINY_VOCABULARY,
}  # fmt: skip
_TINY_PARTS = {
    "qwen3_moe": {"moe_intermediate_size": 64, "num_experts": 16},
    "qwen3_5_text": {
        "linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": 16,
        "linear_value_head_dim": 16, "head_dim": 32,
    },
    "granitemoehybrid": {
        "shared_intermediate_size": 128, "mamba_n_heads": 4, "mamba_d_state": 16,
    },
    "gemma4_text": {"global_head_dim": 32, "hidden_size_per_layer_input": 16},
}  # fmt: skip


def decoder(kind, layers, hidden, ff, heads, kv_heads, vocabulary=151936, **more):
    return {
        "model_type": kind, "num_hidden_layers": layers, "hidden_size": hidden,
        "intermediate_size": ff, "num_attention_heads": heads, "num_key_value_heads": kv_heads,
        "head_dim": 128, "vocab_size": vocabulary, "max_position_embeddings": 40960,
        "tie_word_embeddings": False, "eos_token_id": 2, **more,
    }  # fmt: skip


PUBLISHED = {
    "qwen2.5-0.5b": decoder("qwen2", 24, 896, 4864, 14, 2, head_dim=64, tie_word_embeddings=True),
    "qwen3-0.6b": decoder("qwen3", 28, 1024, 3072, 16, 8, tie_word_embeddings=True),
    "qwen3-1.7b": decoder("qwen3", 28, 2048, 6144, 16, 8, tie_word_embeddings=True),
    "qwen3-8b": decoder("qwen3", 36, 4096, 12288, 32, 8),
    "qwen3-14b": decoder("qwen3", 40, 5120, 17408, 40, 8),
    # The linear attention and the vision tower have the sizes that are Transformers' defaults.
    "qwen3.5-9b": {
        "model_type": "qwen3_5",
        "text_config": decoder("qwen3_5_text", 32, 4096, 12288, 16, 4, 248320, head_dim=256),
        "vision_config": {"out_hidden_size": 4096},
    },
    "qwen3-vl-8b": {
        "model_type": "qwen3_vl",
        "text_config": decoder("qwen3_vl_text", 36, 4096, 12288, 32, 8),
        "vision_config": {"out_hidden_size": 4096},
    },
    "llama-70b": decoder("llama", 80, 8192, 28672, 64, 8, 128256),
    "qwen3-30b-a3b": decoder(
        "qwen3_moe", 48, 2048, 6144, 32, 4,
        num_experts=128, num_experts_per_tok=8, moe_intermediate_size=768, norm_topk_prob=True,
    ),
    "gemma4-12b": {
        "model_type": "gemma4_unified",
        "text_config": decoder(
            "gemma4_unified_text", 48, 3840, 15360, 16, 8, 262144, head_dim=256,
            attention_k_eq_v=True, num_global_key_value_heads=1, final_logit_softcapping=30.0,
            tie_word_embeddings=True,
        ),
        "vision_config": {},
    },
    "gemma3-4b": decoder(
        "gemma3_text", 34, 2560, 10240, 8, 4, 262208, head_dim=256, sliding_window=1024,
        tie_word_embeddings=True,
    ),
    "gemma4-e2b": decoder(
        "gemma4_text", 35, 1536, 6144, 8, 1, 262144, head_dim=256, global_head_dim=512,
        sliding_window=512, num_kv_shared_layers=20, final_logit_softcapping=30.0,
        tie_word_embeddings=True,
    ),
    "lfm2-1.2b": decoder(
        "lfm2", 16, 2048, 12288, 32, 8, 65536, head_dim=64, full_attn_idxs=[2, 5, 8, 10, 12, 14],
        tie_word_embeddings=True,
    ),
    "glm4-9b": decoder("glm4", 40, 4096, 13696, 32, 2, 151552),
    "glm4.5-air": decoder(
        "glm4_moe", 46, 4096, 10944, 96, 8, 151552, attention_bias=True, n_routed_experts=128,
        num_experts_per_tok=8, moe_intermediate_size=1408,
    ),
    "granite3-8b": decoder("granite", 40, 4096, 12800, 32, 8, 49152, logits_scaling=16.0),
    "granite4-2-layers": decoder(
        "granitemoehybrid", 2, 2048, 8192, 32, 8, 100352, head_dim=64, num_local_experts=0,
        layer_types=["mamba", "attention"], shared_intermediate_size=8192, mamba_n_heads=64,
        mamba_d_state=128,
    ),
    "gpt-oss-20b": decoder(
        "gpt_oss", 24, 2880, 2880, 64, 8, 201088, head_dim=64, num_local_experts=32,
        num_experts_per_tok=4, quantization_config={"quant_method": "mxfp4"},
    ),
}  # fmt: skip


def write_model(name, folder, layers=None, tiny=False, stored=None, **changes):
    """Saves the text model of `PUBLISHED[name]` with random bf16 weights and a ChatML tokenizer.
    A `tiny` one is narrow, and has four layers by default. `stored` is another type for its files,
    and `changes` are those to its config."""
    import torch
    import transformers

    values = dict(PUBLISHED[name].get("text_config", PUBLISHED[name]))
    values.pop("quantization_config", None)
    if tiny:
        values |= _TINY | _TINY_PARTS.get(values["model_type"], {}) | {"num_hidden_layers": 4}
    values |= {"num_hidden_layers": layers} if layers else {}
    values |= {"bos_token_id": None, "pad_token_id": 0} | changes
    if values["model_type"] == "gemma4_text":
        values["vocab_size_per_layer_input"] = values["vocab_size"]
    config = transformers.AutoConfig.for_model(**values)
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    for key, weight in model.named_parameters():
        if key.endswith("sinks"):  # Near zero they would hardly change the attention.
            weight.data.normal_(3, 1)
        if config.model_type == "gemma4_text" and "q_norm" in key:  # Nothing else scales scores.
            weight.data.fill_(len(weight) ** -0.5)
    model.to(stored).save_pretrained(folder, max_shard_size="4GB")
    del model
    torch.cuda.empty_cache()
    _tokenizer(config.vocab_size).save_pretrained(folder)
    return folder


def words(vocabulary=_TINY_VOCABULARY):
    """Each of them is one token when it follows a space."""
    letters = (product(string.ascii_lowercase, repeat=length) for length in range(1, 5))
    count = vocabulary - len(SPECIAL_TOKENS) - _BYTES
    return ["".join(word) for word in islice(chain.from_iterable(letters), count)]


def _tokenizer(vocabulary):
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    from shared.models.chat_fixtures import CHATML

    merges = [(f"Ġ{word[:-1]}", word[-1]) for word in words(vocabulary)]
    tokens = [*SPECIAL_TOKENS, *sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, merges)]
    backend = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, merges))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(SPECIAL_TOKENS)
    pad, _, end = SPECIAL_TOKENS
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token=end, pad_token=pad, chat_template=CHATML
    )


def write_conversations(path, count, shortest, longest, seed=0):
    """One question and answer in each row. Its length is log-uniform, without the template's 21
    tokens, and the answer has three quarters of it."""
    rows = _drawn_rows(count, shortest, longest, seed)
    return write_rows(path, ({"messages": prompt + answer} for prompt, answer, _ in rows))


def write_pairs(path, count, shortest, longest, seed=0):
    """As `write_conversations`, with a chosen and a rejected answer of the same length."""
    rows = _drawn_rows(count, shortest, longest, seed)
    keys = "prompt", "chosen", "rejected"
    return write_rows(path, (dict(zip(keys, row, strict=True)) for row in rows))


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def _drawn_rows(count, shortest, longest, seed):
    draw, choices = random.Random(seed), words()

    def turn(role, tokens):
        text = "".join(f" {word}" for word in draw.choices(choices, k=tokens))
        return [{"role": role, "content": text}]

    for _ in range(count):
        length = round(math.exp(draw.uniform(math.log(shortest), math.log(longest))))
        asked = max(1, length // 4)
        yield turn("user", asked), *(turn("assistant", length - asked) for _ in range(2))
