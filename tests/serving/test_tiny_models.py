# SPDX-License-Identifier: Apache-2.0
"""Each kind of result gives its trained answers, to the trained prompts, in the real programs."""

from dataclasses import replace
from functools import cache

import pytest
from shared.serving import tiny
from shared.serving.programs import (
    PROGRAMS,
    Served,
    llama_cpp,
    merge,
    ollama,
    sglang,
    transformers4,
    transformers5,
    vllm,
)

pytestmark = [
    pytest.mark.slow(reason="starts a server for each case"),
]


def new_tokens(folder):
    base = tiny.bpe_model(folder, new=["<route>", "</route>"])
    return (
        base,
        tiny.topic_rows("<route>{}</route>"),
        ["--train-modules=embed_tokens,lm_head", "--untie"],
    )


def experts(folder):
    shape = dict(num_experts=4, num_experts_per_tok=2, moe_intermediate_size=32)
    shape["tie_word_embeddings"] = False  # As published. SGLang cannot tie this architecture.
    base = tiny.bpe_model(folder, "Qwen3MoeForCausalLM", norm_topk_prob=True, **shape)
    return base, tiny.topic_rows(), ["--lora-expert-r=8"]


def qlora(folder):
    return tiny.bpe_model(folder), tiny.topic_rows(), ["--load-in-4bit"]


def rslora(folder):
    # llama.cpp and Ollama give an adapter the base's template, in which thinking is on.
    flags = ["--rslora", "--lora-alpha=8", "--template-arg=enable_thinking=true"]
    return tiny.bpe_model(folder), tiny.topic_rows(), flags


def sentencepiece(folder):
    return tiny.gemma_model(folder), tiny.topic_rows(), ["--template-arg=enable_thinking=false"]


def images(folder):
    return tiny.gemma_model(folder, images=True), tiny.color_rows(), ["--train-vision=all"]


# docs/guide/serving.md has this as a table. The rsLoRA adapter is served without a merge.
CASES = {
    new_tokens: PROGRAMS,
    experts: PROGRAMS,
    qlora: PROGRAMS,
    rslora: (transformers4, vllm, sglang, llama_cpp, ollama),
    sentencepiece: PROGRAMS,
    images: (transformers5, transformers4, vllm, sglang, llama_cpp),
}


@cache
def trained(kind, root):
    """What is served, the questions, and the adapter's replies in PEFT."""
    folder = root / f"served-{kind.__name__}"
    base, rows, flags = kind(folder / "base")
    served = Served(base, adapter=tiny.memorize(base, rows, *flags))
    questions = [row[:-1] for row in rows]
    expected = transformers5(served, questions)
    assert [reply.text for reply in expected] == [row[-1]["content"] for row in rows]
    if kind is not rslora:
        report = merge(served.adapter, folder / "merged", "--gguf=f16")
        served = Served(folder / "merged", report["gguf"])
    return served, questions, expected


@pytest.mark.parametrize(
    ("kind", "program"),
    [(kind, program) for kind, programs in CASES.items() for program in programs],
)
def test_a_program_answers_as_the_adapter_does_in_peft(tmp_path_factory, kind, program):
    served, questions, expected = trained(kind, tmp_path_factory.getbasetemp())
    if (kind, program) == (images, llama_cpp):  # It omits Gemma's blank lines around an image.
        expected = [replace(one, prompt_tokens=one.prompt_tokens - 1) for one in expected]
    assert program(served, questions) == expected
