# SPDX-License-Identifier: Apache-2.0
"""--rollout-engine auto avoids merging the adapter, and a plan counts the merges that remain."""

import json
from pathlib import Path

import pytest
from shared.runs.shape_fixtures import CONFIG, answer, model, shape

from yeto.engines import ENGINES, engine_name
from yeto.engines.settings import ModelFacts, Settings
from yeto.learner.options import parse

__all__ = ["model"]  # a fixture

RL, QWEN, GPU = "--training-mode=rl", "--model=qwen35-9b", "--gpu=aws:8xh100"
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 512}


def engine_flags(*flags):
    return [word for word in answer(RL, *flags)["launch_argv"] if "--rollout-engine=" in word]


@pytest.mark.parametrize(
    ("kind", "flag", "engine", "merges"),
    [
        ("llama", "--lora-r=16", "sglang", False),
        ("llama", "--lora-targets=q_proj,v_proj", "vllm", False),
        ("llama", "--lora-targets=re:.*q_proj", "sglang", True),
        ("qwen3_moe", "--lora-r=16", "vllm", False),
        ("qwen3_moe", "--lora-targets=q_proj", "sglang", True),
        ("qwen3_moe", "--lora-expert-r=2", "sglang", True),
        ("qwen3_moe", "--dora", "sglang", True),
        ("granite", "--lora-r=16", "sglang", True),
    ],
)
def test_the_island_serves_the_adapter_as_planned(model, kind, flag, engine, merges):
    config = CONFIG | {"model_type": kind} | (EXPERTS if kind == "qwen3_moe" else {})
    Path(model, "config.json").write_text(json.dumps(config))
    job = [f"--model={model}", flag]
    learner = [RL, "--reward-function=math", "--data=d", "--out-dir=o", "--device=cuda"]
    options = parse([*learner, *job, *engine_flags(GPU, *job)])
    assert engine_name(options) == engine
    settings = Settings(options, Path(model), ModelFacts.read(Path(model)))
    assert ENGINES[engine].serves_adapters(settings) != merges
    plain = [f"--model={model}", "--lora-r=16", "--rollout-engine=vllm"]
    if kind != "granite":  # No engine serves its adapters.
        now, served = (
            answer(RL, GPU, *flags)["rl"]["seconds_per_round"]["release"]
            for flags in ([*job, f"--rollout-engine={engine}"], plain)
        )
        assert (now > served) == merges


def test_the_adapter_of_qwen3_6_with_experts_is_not_merged():
    job = GPU, "--model=qwen36-35b-a3b"
    assert engine_flags(*job) == ["--rollout-engine=vllm"]
    served, merged = (
        answer(RL, *job, *more)["rl"]["seconds_per_round"]["release"]
        for more in ([], ["--rollout-engine=sglang"])
    )
    assert served < merged / 3


@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--rl-release-format=full",
        "--rollout-python=/own/python",
        "--rollout-engine-arg=--log-level=info",
        "--rl-rollout-fleet=ssh:1xh100@b,ssh:8xcpu@c --rl-store=s3://b/r",
    ],
)
def test_other_flags_keep_the_engine_automatic(flags):
    job = "--model=qwen3-0.6b", "--lora-targets=q_proj", "--gpu=ssh:1xh100@a"
    assert engine_flags(*job, *flags.split()) == ["--rollout-engine=vllm"] * (not flags)


def test_a_search_still_leaves_out_old_gpus():
    done = shape(RL, "--model=qwen35-4b", "--budget=9", "--gpus=t4", "--dtype=fp16")
    assert done.returncode != 0 and "older than Ampere" in done.stdout + done.stderr


@pytest.mark.parametrize("flag", ["--rollout-engine=sglang", "--rl-release-format=full"])
def test_a_merge_makes_rounds_slower(flag):
    served, merged = (answer(RL, QWEN, GPU, *more)["rl"] for more in ([], [flag]))
    assert merged["seconds_per_round"]["release"] > served["seconds_per_round"]["release"] + 8
