# SPDX-License-Identifier: Apache-2.0
"""An adapter of experts through launch, export, merge, a branch and RL."""

import json

import pytest
import torch
from safetensors.torch import load_file
from shared.models.family_fixtures import make_published
from shared.rl.rl_runs import lab, rl
from shared.runs.gradient_exchange import WEIGHTS, launch

assert lab and rl  # fixtures


def ok(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow(reason="two launches with PyTorch")
@pytest.mark.parametrize("rank", ["auto", "peft"])
def test_experts_are_trained_exported_merged_and_continued_by_rl(rl, rank):
    yeto = rl.lab
    yeto.model = make_published(yeto.folder / "moe", "qwen3_moe")
    flags = "--load-in-4bit --shard=fsdp --optimizer=muon --local-steps=3 --lr=0.02 --warmup=0"
    run = launch(yeto, "local:2xcpu[ranks=2]", f"{flags} --lora-expert-r={rank}")
    run.expect_end("SUCCEEDED")
    trained = load_file(run.output / WEIGHTS)
    experts = [name for name in trained if ".experts." in name]
    assert len(experts) == 8 and all(trained[name].any() for name in experts)

    ok(yeto("export", "run", "--out=exported"))
    torch.testing.assert_close(load_file(yeto.folder / "exported" / WEIGHTS), trained)
    ok(yeto("export", "run", "--out=mlx", "--style=mlx"))
    merge = "merge --adapter=exported --out=merged --nf4-base --dtype=fp32 --check=2 -o json"
    assert json.loads(yeto(*merge.split()).stdout)["check"]["largest"] < 1e-4

    # The run stops if the engine's log-probs are not the trainer's.
    child = rl.tiny("child", 2, "--branch-from=exported", "--rl-mismatch=stop", "--lr", "1e-4")
    child.expect_end("SUCCEEDED")
    continued = load_file(child.output / WEIGHTS)
    assert all(0 < (continued[name] - trained[name]).abs().max() < 1e-3 for name in experts)


@pytest.mark.slow(reason="it checks two backends")
def test_an_mlx_island_leaves_the_experts_of_the_whole_fleet_alone(lab):
    lab.use_torch()
    model = make_published(lab.folder / "moe", "qwen3_moe")
    line = "launch", f"--model={model}", f"--data={lab.rows}", "--seq-len=128", "--dry-run"
    plan = ok(lab(*line, "--gpu=local:1xcpu,local:1xcpu[backend=mlx]", "-o", "json"))
    assert plan.count("--lora-expert-r=0") >= 2
