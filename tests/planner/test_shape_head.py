# SPDX-License-Identifier: Apache-2.0
"""The head node that a plan buys: fast enough for gradients, and cheap for one island."""

import json

import pytest
from shared.clouds.rented_fleet import LAUNCH, cloud, machines
from shared.runs.lab import lab
from shared.runs.shape_fixtures import answer, dry_run, model, printed_launch, shape

__all__ = ["cloud", "dry_run", "lab", "model"]  # fixtures

EIGHT = ("--gpu=8*aws:8xh100@us-east-2", "--global-batch-size=128")
ONE = "--gpu=aws:8xb200@us-east-2"


def checkpoint_every(plan):
    return float(plan["launch_config"].get("checkpoint-every", 30))


def test_eight_large_islands_get_a_head_that_keeps_up(model):
    job = (f"--model={model}", *EIGHT)
    plan = answer(*job)
    assert plan["cost"]["exchange"] == "gradients"
    assert 8 * plan["worth"]["share"] >= 6.5
    assert plan["cost"]["head_instance_type"].startswith("c6in.")
    usual = answer(*job, "--exchange=gradients", "--syncer-memory=32")
    assert usual["cost"]["head_instance_type"] is None
    assert usual["worth"]["share"] < 0.8 * plan["worth"]["share"]
    printed = answer(*printed_launch(shape(*job).stdout)[:-2])
    assert printed["worth"] == plan["worth"]
    assert printed["head_cost_per_hour"] == plan["head_cost_per_hour"] > 1


def test_small_islands_keep_the_usual_head(model):
    cost = answer(f"--model={model}", "--gpu=2*aws:1xl40s", "--global-batch-size=128")["cost"]
    assert (cost["exchange"], cost["head_usd_h"]) == ("gradients", 0.4)


@pytest.mark.parametrize(
    ("flags", "memory_gb"),
    [
        (["--gpu=aws:1xl4@us-east-2", "--lora-r=4"], 8),
        (["--gpu=aws:1xl4@us-east-2"], 16),
        (["--gpu=aws:1xl4@us-east-2", "--syncer-region=aws/eu-west-1"], 16),  # No type is listed.
    ],
)
def test_the_head_of_a_small_job_costs_less_than_its_gpu(dry_run, model, flags, memory_gb):
    job = (f"--model={model}", "--seq-len=512", *flags)
    cost = json.loads(dry_run("shape", *job).stdout)["cost"]
    assert cost["head_usd_h"] < cost["islands_usd_h"] < 0.4
    launched = json.loads(dry_run("launch", *job).stdout)["flags"]
    assert launched["syncer-memory"]["value"] == memory_gb
    assert launched["head-cost"]["value"] == cost["head_usd_h"]
    printed = answer(*printed_launch(shape(*job).stdout)[:-2])
    assert printed["cost"]["head_usd_h"] == cost["head_usd_h"]


@pytest.mark.parametrize("flag", ["--syncer-memory=32", "--lora-r=160"])
def test_a_cheap_gpu_keeps_the_usual_head_if_that_is_asked_for_or_needed(model, flag):
    job = (f"--model={model}", "--gpu=aws:1xl4@us-east-2", "--seq-len=512", flag)
    assert json.loads(shape(*job, "--json").stdout)["cost"]["head_usd_h"] == 0.4


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ([], "needs --syncer-region"),
        (["--syncer-region=gcp/us-east4"], "give it with --head-cost"),
        (["--syncer-region=us-east-2", "--tuning=full"], "has too little memory"),
    ],
)
def test_a_head_type_that_cannot_serve_is_refused(model, flags, expected):
    done = shape(f"--model={model}", ONE, "--syncer-instance-type=c6in.8xlarge", *flags)
    assert done.returncode != 0 and expected in done.stdout + done.stderr


@pytest.mark.slow(reason="launches on a stand-in cloud")
@pytest.mark.parametrize(("count", "flag"), [(2, "--exchange=gradients"), (1, "--exchange=auto")])
def test_the_launch_rents_the_planned_head(lab, cloud, count, flag):
    flags = (f"--gpu={count}*aws:1xh100@us-west-2", flag, "--weights-gb=16", "--lora-r=1024")
    planned = json.loads(lab("shape", *LAUNCH[1:], *flags, "--json").stdout)["cost"]
    done = lab(*LAUNCH, *flags, "-y")
    assert done.returncode == 0, done.stderr
    head = json.loads(machines(cloud)[0].with_suffix(".json").read_text())
    # Without a type, the cloud chooses the cheapest with enough memory.
    assert head["instance_type"] == (planned["head_instance_type"] or "")
    assert head["memory_gb"] > 32


def test_one_island_pays_only_for_uploads_of_its_state(model):
    plan = answer(f"--model={model}", ONE, "--checkpoint-every=600", "--no-temporary-bucket")
    cost = plan["cost"]
    assert (cost["exchange"], cost["broadcast_bytes"]) == ("none", 0)
    assert cost["push_bytes"] == 12 * plan["trained_values"]
    # Within an AWS region, both ends pay 0.01 $/GB.
    usd_gb = 0.02 + 0.09  # To the head, and from there to the launching machine.
    assert cost["traffic_usd_h"] == pytest.approx(6e-9 * cost["push_bytes"] * usd_gb, rel=0.01)
    assert 600 < plan["work_at_risk_s"] < 610


def test_the_upload_interval_weighs_its_cost_against_lost_work(model):
    job = (f"--model={model}", ONE, "--tuning=full", "--tokens=20B")
    plan = answer(*job)
    every = checkpoint_every(plan)
    assert plan["cost"]["traffic_usd_h"] < 2 and plan["work_at_risk_s"] > every
    for other in (every / 4, every * 4):
        usd = answer(*job, f"--checkpoint-every={other}")["cost"]["job"]["usd"]
        assert usd > plan["cost"]["job"]["usd"]
    assert checkpoint_every(answer(*job[:2])) <= 300, "an adapter is cheap to upload"
    assert checkpoint_every(answer(job[0], "--gpu=ssh:8xh100", "--tuning=full")) > 300


@pytest.mark.parametrize(
    ("flags", "exchange"),
    [
        (["--model=qwen36-27b"], "none"),
        (["--model=llama31-70b", "--optimizer=adamw-8bit"], "none"),
        (["--model=llama31-70b"], "weights"),
    ],
)
def test_full_tuning_of_a_large_model_fits_its_hosts(model, flags, exchange):
    plan = answer(*flags, "--tuning=full", "--gpu=aws:2x8xb200")
    assert plan["memory"]["fits"] and plan["cost"]["exchange"] == exchange
    assert ("too large for the memory" in str(plan["warnings"])) == (exchange == "weights")
    again = answer(*[word for word in plan["launch_argv"][2:] if word != "--offline"])
    assert again["cost"]["total_usd_h"] == pytest.approx(plan["cost"]["total_usd_h"])
