# SPDX-License-Identifier: Apache-2.0
"""What Yeto refuses for Miles before launch. No Miles is needed for this."""

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, seed, strategies

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import parse
from yeto.rl.trainers import choose_backend, miles

CONFIG = dict(
    model_type="llama", vocab_size=320, hidden_size=32, intermediate_size=48, num_hidden_layers=2,
    num_attention_heads=4,
)  # fmt: skip
FIXED = "--model=m --data=d --out-dir=o --training-mode=rl --device=cuda --rl-backend=miles"


def command_line(flags="", extras=None, code=False, **changes):
    options = replace(parse(f"{FIXED} {flags}".split()), rl_backend_arg=extras)
    base = BaseFolder(Path("/models/m"), "local", "m", None, CONFIG | changes, (), {}, code)
    return miles.command_line(options, base, choose_backend(options).island_backend)


@pytest.mark.parametrize(
    "extra",
    [
        "--adam-eps=1e-6",
        "--max-tokens-per-gpu 8192",
        "--fsdp-cpu-offload",
        "--dp-replicate-size=2",
        "--distributed-timeout-minutes=60",
        "--moe-router-dtype=fp64",
        "--decoder-first-pipeline-num-layers=1",
    ],
)
def test_an_option_is_passed_on_after_ours(extra):
    assert command_line(extras=[extra]) == [*command_line(), *extra.split()]


def test_routers_compute_in_float32():
    assert "--moe-router-dtype=fp32" in command_line()


@pytest.mark.parametrize(
    ("extra", "message"),
    [
        ("--lr=1", "Yeto sets --lr"),
        ("--clip=9", "Yeto sets --clip-grad"),
        ("--adam_beta1=0", "Yeto sets --adam-beta1"),
        ("--no-sequence-parallel", "Yeto sets --sequence-parallel"),
        ("--adam-eps=1 --seed=2", "Yeto sets --seed"),
        ("--colocate", "generates and scores"),
        ("--coloc", "generates and scores"),
        ("--sglang-mem-fraction-static=0.5", "generates and scores"),
        ("--use-kl-loss", "decide the loss"),
        ("--context-parallel-size=2", "the model and its layout"),
        ("--fp16", "the precision"),
        ("--save=/tmp/x", "saves and loads"),
        ("--custom-config-path=a.yaml", "can replace any other option"),
        ("adam-eps=1", "is not an option"),
        ("--adam-eps=1 -h", "is not an option"),
        ("--adam-eps='1", "cannot be read"),
    ],
)
def test_an_option_that_contradicts_ours_is_refused(extra, message):
    with pytest.raises(YetoError, match=message):
        command_line(extras=[extra])


@seed(0)
@given(strategies.text("-_=' \"\\.lrsed1"))
def test_any_text_is_refused_or_leaves_our_options_alone(text):
    ours = command_line()
    try:
        words = command_line(extras=["--adam-eps=1", text])
    except YetoError:
        return
    assert words[: len(ours)] == ours
    names = [word.partition("=")[0] for word in words[len(ours) :] if word.startswith("--")]
    assert not any(own.startswith(name) for name in names for own in ("--lr", "--seed"))


@pytest.mark.parametrize(
    ("flags", "changes", "message"),
    [
        ("--island-backend fsdp", {}, "fsdp does not support LoRA"),
        ("--attention-backend flex", {}, "does not support --attention-backend flex"),
        ("--packing off --micro-batch-size 2", {}, "--packing is off"),
        ("--lora-targets q_proj,lm_head", {}, "not --lora-targets q_proj,lm_head"),
        ("", {"rope_scaling": {"type": "dynamic"}}, "rope_type dynamic"),
        ("--tuning full", {"auto_map": {"AutoConfig": "a.B"}}, "Miles always runs them"),
    ],
)
def test_what_miles_cannot_do_is_refused(flags, changes, message):
    with pytest.raises(YetoError, match=message):
        command_line(flags, **changes)


def test_a_size_that_the_config_omits_has_the_default_of_transformers():
    assert "--num-experts=128" in command_line("", model_type="qwen3_moe")


def test_the_code_of_a_model_may_run_if_it_is_trusted():
    assert "--train-backend=fsdp" in command_line(
        "--tuning full", code=True, auto_map={"AutoConfig": "a.B"}
    )
