# SPDX-License-Identifier: Apache-2.0
"""Plans for long rows: the rule that splits them, what a plan says, and what a refusal advises."""

import json
import re
import shlex
from pathlib import Path

import pytest
from shared.runs.shape_fixtures import CONFIG, answer, model, shape

from yeto._core import mem

__all__ = ["model"]  # a fixture

USABLE = mem.CARD_SHARE * 80e9


@pytest.fixture
def long_model(model):
    Path(model, "config.json").write_text(json.dumps(CONFIG | {"max_position_embeddings": 1 << 22}))
    return model


def split(step, typical=None, *, gpus=8, per_machine=8, given=0, weighs_time=True, gpu="h100"):
    """For LoRA of Llama 8B with FSDP and recomputation. `step` is as in `mem.IslandStep`."""
    train = mem.TrainShape()
    train.cards = gpus
    train.sharded = train.liger = train.checkpointing = True
    train.seq_len, train.example_tokens = step[2], step[1]
    train.attended_tokens = typical or step[1]
    train.loss_chunk_bytes = 1 << 28
    return mem.plan_split(
        mem.model_shape(json.dumps(CONFIG)),
        train,
        mem.IslandStep(*step),
        mem.PassLimits(USABLE, False, 0),
        mem.SplitLimits(
            given, per_machine, mem.gpu_rates(gpu, train, False).link_bytes, weighs_time
        ),
        mem.gpu_rates(gpu, train, per_machine < gpus),
    )


def test_short_rows_are_not_split_even_if_gpus_are_idle():
    assert split((2, 4000, 8192)).gpus == 1


def test_equal_rows_that_keep_all_gpus_busy_are_not_split():
    plan = split((8, 32768, 32768))
    assert plan.gpus == 1 and plan.step_s == pytest.approx(plan.computing_s)


@pytest.mark.parametrize(("rows", "gpus"), [(1, 8), (2, 4), (4, 2)])
def test_the_smallest_group_that_keeps_all_gpus_busy_is_taken(rows, gpus):
    step = rows, 65536, 65536
    plan, whole = split(step), split(step, given=1)
    assert (plan.gpus, plan.above_tokens) == (gpus, 8192)
    assert whole.step_s == pytest.approx(gpus * whole.computing_s)
    assert whole.step_s > 0.8 * gpus * plan.step_s


def test_a_few_long_rows_among_short_ones_are_split_alone():
    step = 64, 2000, 100_000
    plan, whole = split(step, 50_000), split(step, 50_000, given=1)
    assert plan.gpus > 1 and plan.above_tokens == 8192 and plan.step_s < 0.6 * whole.step_s


def test_one_rare_long_row_does_not_slow_every_step():
    plan = split((256, 500, 60_000), 700, given=1)
    assert plan.step_s < 1.05 * plan.computing_s


def test_without_a_known_step_rows_are_split_only_to_fit():
    assert split((1, 65536, 65536), weighs_time=False).gpus == 1
    plan = split((8, 250_000, 250_000), weighs_time=False)
    assert plan.fits and plan.gpus == 2
    assert split((8, plan.above_tokens, plan.above_tokens), given=1).fits
    assert not split((8, plan.above_tokens + 1, plan.above_tokens + 1), given=1).fits


def test_a_group_crosses_a_slow_network_only_to_fit():
    assert split((1, 65536, 65536), gpus=16).gpus == 8
    plan = split((1, 1_500_000, 1_500_000), gpus=16)
    assert plan.fits and plan.gpus == 16


def test_a_given_size_is_lowered_to_a_divisor_and_splits_all_rows():
    plan = split((64, 500, 2048), gpus=6, per_machine=6, given=4)
    assert (plan.gpus, plan.above_tokens) == (3, 0)


def test_if_nothing_fits_the_largest_group_is_reported():
    plan = split((1, 4e6, 4e6))
    assert not plan.fits and plan.gpus == 8


def test_a_plan_counts_idle_gpus_and_says_that_it_splits(long_model):
    flags = "--model", long_model, "--gpu=ssh:8xh100[backend=torch]", "--seq-len=65536"
    flags += ("--global-batch-size=1",)
    parts, whole = answer(*flags), answer(*flags, "--context-parallel=1")
    assert (parts["memory"]["context_parallel"], parts["memory"]["split_above_tokens"]) == (8, 8192)
    assert (whole["memory"]["context_parallel"], whole["memory"]["split_above_tokens"]) == (1, None)
    assert whole["worth"]["share"] < 0.3 and parts["worth"]["share"] > 0.9
    assert parts["tokens_per_s"] > 3 * whole["tokens_per_s"]
    assert "rows of more than 8192 tokens are split over 8 GPUs" in shape(*flags).stdout
    assert "all rows are split over 2 GPUs" in shape(*flags, "--context-parallel=2").stdout


def test_one_gpu_says_that_it_tiles_and_offloads(long_model):
    flags = "--model", long_model, "--gpu=aws:1xh100", "--seq-len=200000"
    memory = answer(*flags)["memory"]
    assert memory["tiled_mlp"] and memory["context_parallel"] == 1
    assert memory["offloaded_gb"] == pytest.approx(memory["offloaded_layers"] * 2e5 * 8192 / 1e9)
    assert re.search(r"in tiles; the inputs of \d+ layers are offloaded", shape(*flags).stdout)


def test_splitting_spares_the_host(long_model):
    flags = "--model", long_model, "--gpu=ssh:8xh100[backend=torch]", "--seq-len=262144"
    assert answer(*flags, "--context-parallel=1")["memory"]["offloaded_layers"] > 0
    assert answer(*flags)["memory"]["offloaded_layers"] == 0


def test_the_memory_limit_forces_a_split(long_model):
    flags = "--model", long_model, "--gpu=ssh:8xh100[backend=torch]", "--seq-len=32768"
    flags += ("--gradient-checkpointing=on",)
    assert answer(*flags)["memory"]["context_parallel"] == 1
    memory = answer(*flags, "--memory-limit=16GB")["memory"]
    assert memory["context_parallel"] > 1 and memory["per_gpu_gb"] < 16


def test_the_native_rl_trainer_splits_what_does_not_fit(long_model):
    flags = "--model", long_model, "--gpu=ssh:8xh200", "--training-mode=rl", "--rl-backend=native"
    flags += "--activation-offload=off", "--rollout-max-response-len=400000"
    assert answer(*flags)["memory"]["context_parallel"] > 1
    assert "does not fit" in shape(*flags, "--context-parallel=1").stdout


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--gpu=aws:1xh100 --seq-len=1000000", ["aws:1x8xh100", "--seq-len"]),
        ("--gpu=aws:1xl4 --seq-len=16384 --activation-offload=off", ["nf4", "offload auto"]),
        ("--gpu=ssh:1xh100 --tuning=full", ["ssh:1x4xh100", "--tuning lora"]),
        (
            "--gpu=ssh:8xh100 --seq-len=500000 --context-parallel=1 --shard=ddp",
            ["--context-parallel auto"],
        ),
    ],
)
def test_each_way_out_of_a_refusal_has_a_plan(long_model, flags, expected):
    asked = dict(word.split("=") for word in flags.split())
    refused = shape("--model", long_model, *flags.split())
    ways = re.findall(r"it fits (.*)", refused.stdout)
    assert refused.returncode == 1 and all(any(one in way for way in ways) for one in expected)
    for way in ways:
        changed = dict(re.findall(r"(--\S+) (\S+)", way))
        if " as " in way:
            changed["--gpu"] = shlex.split(way)[-1]
        words = (f"{flag}={value}" for flag, value in (asked | changed).items())
        assert shape("--model", long_model, *words).returncode == 0, way


def test_more_gpus_are_not_advised_if_they_do_not_help(long_model):
    flags = "--gpu=ssh:1xh100", "--seq-len=1000000", "--context-parallel=1", "--shard=ddp"
    text = shape("--model", long_model, *flags).stdout
    assert "it fits with --seq-len" in text and "it fits on" not in text


def test_two_changes_are_advised_if_no_single_one_helps(model):
    flags = "--model=llama31-70b", "--gpu=aws:1xh100"
    (way,) = re.findall(r"it fits with (.*)", shape(*flags, "--seq-len=32768").stdout)
    assert re.fullmatch(r"--base-quantization nf4 --seq-len \d+", way)
    assert shape(*flags, *way.split()).returncode == 0


def test_a_model_of_unknown_blocks_is_offered_tensor_parallelism(model):
    flags = "--model=qwen3-8b", "--gpu=aws:8xh100", "--tuning=full", "--seq-len=131072"
    (way,) = re.findall(r"it fits with Megatron-Core: (.*)", shape(*flags).stdout)
    assert "--tensor-parallel" in way and shape(*flags, *way.split()).returncode == 0


@pytest.mark.parametrize(
    ("flags", "note"),
    [
        ("--seq-len=200000", "the plan has rows of 200000 tokens, but the model's context is"),
        ("--context-parallel=2 --torch-compile", "--context-parallel has no effect"),
        ("--activation-offload=on --gradient-checkpointing=off", "offload has no effect"),
        ("--model=qwen35-9b --seq-len=131072", "without the model's config.json"),
    ],
)
def test_a_plan_says_what_it_cannot_count_on(model, flags, note):
    Path(model, "config.json").write_text(json.dumps(CONFIG | {"max_position_embeddings": 131072}))
    own_model = [] if "--model" in flags else [f"--model={model}"]
    assert note in shape(*own_model, "--gpu=aws:8xh100", *flags.split()).stdout


@pytest.mark.parametrize("packing", ["auto", "off"])
def test_rows_are_split_with_and_without_packing(long_model, packing):
    flags = "--gpu=aws:8xh100", "--tuning=full", "--seq-len=500000", f"--packing={packing}"
    (island,) = answer("--model", long_model, *flags)["islands"]
    assert island["memory"]["context_parallel"] > 1
