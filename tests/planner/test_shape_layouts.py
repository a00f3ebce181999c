# SPDX-License-Identifier: Apache-2.0
"""`yeto shape` and `yeto launch` with models that need Megatron-Core, and with Macs and Ascend
hosts. The layouts themselves are tested in src/yeto/fleet/plan."""

import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from shared.clouds.rented_fleet import cloud
from shared.runs.lab import lab
from shared.runs.shape_fixtures import answer, dry_run, model, printed_launch, shape

from yeto.backends.megatron.layout import check_model
from yeto.errors import YetoError
from yeto.learner.options import parse

assert dry_run  # fixtures

__all__ = ["cloud", "lab", "model"]  # fixtures

QWEN3_235B = {
    "model_type": "qwen3_moe",
    "num_hidden_layers": 94,
    "hidden_size": 4096,
    "num_attention_heads": 64,
    "num_key_value_heads": 4,
    "head_dim": 128,
    "moe_intermediate_size": 1536,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "vocab_size": 151936,
}


@pytest.fixture
def moe(model):
    (Path(model) / "config.json").write_text(json.dumps(QWEN3_235B))
    return model


def layouts_of(launch):
    """What each island's learner would be told."""
    assert launch.returncode == 0, launch.stderr + launch.stdout
    out = []
    for island in json.loads(launch.stdout)["islands"]:
        flags = dict(word[2:].split("=", 1) for word in island["flags"] if "=" in word)
        sizes = {
            f"{kind}_parallel": int(flags.get(f"{kind}-parallel", 1))
            for kind in ("tensor", "pipeline", "expert")
        }
        out.append(sizes if flags.get("island-backend") == "megatron" else None)
    return out


@pytest.mark.parametrize(
    "machines", ["--gpu=aws:2x8xh100|aws:8xh100", "--budget=60 --gpus=h100 --clouds=aws"]
)
def test_text_json_and_launch_command_have_the_proposed_layout(moe, machines):
    line = ["--model", moe, *machines.split()]
    islands = answer(*line)["islands"]
    assert all(one["backend"] == "megatron" and one["memory"]["fits"] for one in islands)
    layout = islands[0]["layout"]
    assert layout["expert_parallel"] > 1 and 4 % layout["tensor_parallel"] == 0
    text = shape(*line).stdout
    assert "layout     island 0: Megatron-Core with" in text
    assert f"expert parallel {layout['expert_parallel']}; " in text and "FSDP" in text
    again = answer(*printed_launch(text))["islands"]
    assert [one["layout"] for one in again] == [one["layout"] for one in islands]


def test_a_layout_is_compared_with_fsdp_on_the_same_machines(moe):
    assert "times the speed of FSDP" in shape("--model", moe, "--gpu=aws:2x8xh100").stdout


def test_the_backend_accepts_the_planned_layouts(moe):
    fleet = "ssh:8xh100@a,ssh:6xb200@b,ssh:3x8xa100@c+d+e,ssh:2x8xl40s@f+g"
    for island in answer("--model", moe, "--gpu", fleet, "--island-backend=megatron")["islands"]:
        sizes = [f"--{name.replace('_', '-')}={size}" for name, size in island["layout"].items()]
        line = ["--model=m", "--data=d", "--out-dir=o", "--island-backend=megatron", *sizes]
        ranks = island["nodes"] * island["gpus_per_node"]
        assert island["memory"]["fits"]
        options = parse([*line, f"--ranks={ranks}", "--device=cuda"])
        check_model(options, SimpleNamespace(config=QWEN3_235B, code=None))


DEEPSEEK = {"model_type": "deepseek_v3", "n_group": 8, "topk_group": 4}


@pytest.mark.parametrize(
    ("change", "supported"),
    [
        ({"rope_scaling": {"type": "linear"}, "attention_bias": False}, True),
        (DEEPSEEK | {"rope_parameters": {"rope_type": "yarn"}}, True),
        ({"model_type": "mixtral"}, False),
        ({"model_type": "llava", "text_config": QWEN3_235B}, False),
        ({"hidden_act": "gelu"}, False),
        ({"attention_bias": True}, False),
        ({"mlp_bias": True}, False),
        ({"use_sliding_window": True}, False),
        ({"rope_parameters": {"rope_type": "dynamic"}}, False),
        (DEEPSEEK | {"rope_scaling": {"type": "linear"}}, False),
        (DEEPSEEK | {"rope_interleave": False}, False),
        (DEEPSEEK | {"norm_topk_prob": False}, False),
        (DEEPSEEK | {"topk_group": 2}, False),
    ],
)
def test_megatron_is_proposed_only_for_models_that_it_takes(model, change, supported):
    config = QWEN3_235B | change
    (Path(model) / "config.json").write_text(json.dumps(config))
    (island,) = answer("--model", model, "--gpu=aws:2x8xh100")["islands"]
    assert island["backend"] == ("megatron" if supported else "torch")
    options = parse(["--model=m", "--data=d", "--out-dir=o"])
    with nullcontext() if supported else pytest.raises(YetoError):
        check_model(options, SimpleNamespace(config=config, code=None))


def test_native_rl_with_megatron_gets_a_layout_with_uneven_stages(moe):
    line = ["--model", moe, "--training-mode=rl", "--rl-backend=native", "--rl-store=s3://b/rl"]
    line += ["--island-backend=megatron", "--rl-rollout-fleet=aws:8xh200", "--gpu=aws:8xh200"]
    line.append("--rollout-num-gpus-per-engine=8")
    trainer = answer(*line, "--pipeline-parallel=8")["rl"]["islands"][0]["trainer"]
    assert trainer["runtime"] == "megatron" and trainer["fits"]
    assert trainer["terms"]["weights"] == pytest.approx(470 * 12 / 94, rel=0.03)
    assert "expert-parallel" in answer(*line)["rl"]["layout_flags"]


def test_a_launch_that_plans_its_fleet_uses_the_layout(moe, dry_run):
    line = ["--model", moe, "--budget=60", "--clouds=aws", "--gpus=h100"]
    planned = [one["layout"] for one in answer(*line)["islands"]]
    assert all(planned) and layouts_of(dry_run("launch", *line)) == planned


def test_a_launch_runs_named_machines_as_written_and_apply_as_planned(moe, dry_run):
    line = ["--model", moe, "--gpu=aws:2x8xh100"]
    (island,) = answer(*line)["islands"]
    launch = dry_run("launch", *line)
    assert layouts_of(launch) == [None]
    assert f"as fast with Megatron-Core as '{island['slot']}'" in launch.stdout + launch.stderr
    assert layouts_of(dry_run("shape", "--apply", *line)) == [island["layout"]]
    refused = dry_run("launch", *line, "--island-backend=megatron")
    assert refused.returncode != 0 and "it fits with Megatron" in refused.stdout + refused.stderr


def test_what_the_user_gives_stays(moe):
    line = ["--model", moe, "--gpu=aws:2x8xh100"]
    for flag in ("--island-backend=torch", "--shard=fsdp", "--dora"):
        assert answer(*line, flag)["islands"][0]["backend"] == "torch"
    line.append("--island-backend=megatron")
    assert answer(*line, "--pipeline-parallel=2")["islands"][0]["layout"]["pipeline_parallel"] == 2
    for flag, why in (("--tensor-parallel=8", "key-value heads"), ("--dora", "support --dora")):
        refused = shape(*line, flag)
        assert refused.returncode == 1 and why in refused.stdout
    refused = shape("--model", moe, "--budget=60", "--expert-parallel=8")
    assert "--expert-parallel needs --island-backend megatron" in refused.stderr


def test_macs_and_ascend_hosts_are_judged_by_what_is_known_of_them(model):
    found = answer("--model", model, "--gpu=ssh:8x910b2@a,ssh:8x910b@b,ssh:1xm2-max@c")
    known, family, mac = found["islands"]
    assert known["backend"] == "torch" and known["memory"]["fits"] and known["tokens_per_s"] > 0
    assert family["memory"]["fits"] is None and family["tokens_per_s"] is None
    assert any("name the variant" in note for note in found["warnings"])
    assert mac["backend"] == "mlx" and mac["memory"]["fits"] is None
    refused = shape("--model", model, "--gpu=ssh:1xm2-max@c", "--tuning=full")
    assert refused.returncode == 1 and "does not support --tuning full" in refused.stdout
