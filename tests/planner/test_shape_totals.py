# SPDX-License-Identifier: Apache-2.0
"""A plan's totals follow batch and data, and it says when its machines do not pay."""

import json
import math
import random
import re

import pytest
from shared.combinations import VARIANT, slow_except
from shared.runs.islands import islands
from shared.runs.shape_fixtures import answer, model, shape

__all__ = ["islands", "model"]  # fixtures
pytestmark = pytest.mark.usefixtures("model")  # For its empty home.

LLAMA = "--model=llama31-8b"
FLUX = ("--model-kind=diffusion", "--model=flux")


def training_s(plan):
    job = plan["cost"]["job"]
    return 3600 * (job["hours"] - job["start_hours"])


def test_this_machine_needs_neither_renting_nor_packages(model):
    here, rented = (
        answer(f"--model={model}", f"--gpu={where}:1xh100", "--tokens=1M")["cost"]["job"]
        for where in ("local", "aws")
    )
    assert here["start_hours"] <= 3 / 60 < 10 / 60 <= rented["start_hours"]


@pytest.mark.parametrize("seed", slow_except(range(16), 0, 1, 2))
def test_a_search_and_its_machines_as_gpu_give_the_same_plan(model, seed):
    pick = random.Random(seed).choice
    text = f"--model={model}"
    kind = pick([[text], [text], [text, "--tuning=full"], [text, "--training-mode=dpo"], FLUX])
    job = [
        *kind,
        f"--budget={pick([30, 60, 100])}",
        pick(["--global-batch-size", "--batch-examples", "--grad-accum"]),
        pick(["2", "24", "128", "1000"]),
        "--local-steps=2000" if kind is FLUX else pick(["--local-steps=2000", "--tokens=3B"]),
        *pick([[], [], ["--exchange=weights"], ["--output=s3://bucket/result"]]),
    ]
    found = answer(*job, *pick([[], ["--objective=worth"], ["--min-islands=2"]]))
    slots = [island["slot"] for island in found["islands"]]
    if all(slot.startswith(("lambda:", "modal:", "runpod:", "verda:")) for slot in slots):
        # Without credentials, only a search may assume an AWS account for the head.
        job.append(f"--syncer-region={found['cost']['syncer']}")
    named = answer(*job, "--gpu=" + ",".join(slots))
    for key in ("job", "training", "exchange", "total_usd_h", "syncer", "head_instance_type"):
        assert named["cost"][key] == found["cost"][key], key


@pytest.mark.parametrize(
    "machines",
    [
        ["--budget=100"],
        ["--gpu=nebius:1xh100"],
        ["--gpu=4*nebius:1xh100", "--exchange=gradients"],
        ["--gpu=4*nebius:1xh100", "--exchange=weights"],
    ],
)
def test_steps_take_as_long_as_their_batches(machines):
    text = answer(LLAMA, "--global-batch-size=128", "--local-steps=2000", *machines)
    assert training_s(text) * text["tokens_per_s"] == pytest.approx(128 * 2048 * 2000, rel=0.02)
    images = answer(*FLUX, "--global-batch-size=96", "--local-steps=500", *machines)
    assert training_s(images) * images["images_per_s"] == pytest.approx(48_000, rel=0.02)


@VARIANT
def test_the_plan_shows_the_training_of_the_launch_with_its_repeats(islands):
    job = ["--model=model", "--seq-len=128", "--epochs=1", "--data=rows.jsonl#repeat=10"]
    job += ["-o", "json", *islands.backend]
    check = json.loads(islands("launch", *job, "--gpu=local:1xcpu", "--dry-run").stdout)["check"]
    cost = json.loads(islands("shape", *job, "--gpu=aws:1xl4", "--offline").stdout)["cost"]
    assert cost["job"]["work"] == f"{10 * check['tokens']} tokens"
    for key in ("batch_examples", "steps", "learning_rate"):
        assert cost["training"][key] == check[key]


def test_estimated_data_gets_the_same_training_on_any_machines(tmp_path):
    (tmp_path / "rows.jsonl").write_text((json.dumps({"text": "word " * 480}) + "\n") * 100)
    job = (LLAMA, f"--data={tmp_path}/rows.jsonl#repeat=1000")
    one, *others = (
        answer(*job, machines)["cost"]["training"]
        for machines in ("--gpu=aws:1xl40s", "--gpu=4*nebius:1xh100", "--budget=50")
    )
    assert others == [one, one] and one["learning_rate"] > 0
    assert one["steps"] == math.ceil(100_000 / one["batch_examples"])


def test_a_time_limit_that_the_batch_cannot_keep_names_one_that_it_can():
    job = (LLAMA, "--tokens=1B", "--batch-examples=8", "--max-islands=2")
    (way,) = (one for one in answer(*job, "--max-hours=2", code=1)["ways_out"] if "hours" in one)
    assert answer(*job, *way.split())["hours"] > 2


def test_worth_counts_waiting():
    plan = answer(LLAMA, "--gpu=8*nebius:8xh100", "--batch-examples=64", "--exchange=gradients")
    full_speed = sum(island["tokens_per_s"] for island in plan["islands"])
    assert plan["worth"]["share"] == pytest.approx(plan["worth"]["tokens_per_s"] / full_speed)
    assert plan["worth"]["share"] < 0.3 and plan["worth"]["per_token"] > 0.9


@pytest.mark.parametrize("fleet", ["nebius:8xh100", "ssh:8xh100"])
def test_idle_gpus_get_two_offers_that_hold_when_typed(fleet):
    job = (LLAMA, "--tokens=1B")
    gpu, batch = f"--gpu={fleet}", "--batch-examples=4"
    plan = answer(*job, gpu, batch)
    assert plan["worth"]["busy"] <= 0.25
    fewer, larger = (plan["cost"]["idle"][key] for key in ("fewer_gpus", "larger_batch"))
    for offer, kept in ((fewer, batch), (larger, gpu)):
        typed = answer(*job, kept, offer["flag"])["cost"]
        assert typed["idle"] is None
        assert (typed["job"], typed["training"]) == (offer["job"], offer["training"])
    assert fewer["training"] == plan["cost"]["training"]
    rate = larger["training"]["learning_rate"]
    assert rate > fewer["training"]["learning_rate"]
    assert f"{larger['flag']} (learning rate {rate:g})" in shape(*job, gpu, batch).stdout


@pytest.mark.parametrize(
    ("fleet", "verdict"),
    [
        ("aws:8xa100@us-east-2,nebius:8xh100@eu-north1", "slower and more expensive"),
        ("4*nebius:8xh200", "quicker but more expensive"),
    ],
)
def test_a_named_fleet_is_compared_with_one_machine(fleet, verdict):
    text = shape(LLAMA, "--tokens=600M", "--global-batch-size=128", f"--gpu={fleet}").stdout
    assert re.search(f"the best single machine is .*\n +this fleet is {verdict}", text)


def test_a_fleet_that_waits_is_offered_fewer_islands():
    job = (LLAMA, "--global-batch-size=32", "--exchange=gradients")
    cost = answer(*job, "--gpu=8*nebius:8xh100")["cost"]
    offer = cost["idle"]["fewer_gpus"]
    assert len(offer["slots"]) < 8 and offer["total_usd_h"] < cost["total_usd_h"] / 2


@pytest.mark.slow(reason="searches all machines")
def test_a_search_only_offers_a_fleet_that_trains_differently():
    job = (LLAMA, "--budget=300", "--tuning=full", "--tokens=50B", "--global-batch-size=512")
    cost = answer(*job)["cost"]
    assert cost["exchange"] == "none"
    assert cost["with_weights"]["job"]["hours"] < cost["job"]["hours"]
    given = answer(*job, "--exchange=weights")["cost"]["job"]
    assert cost["with_weights"]["job"]["hours"] == pytest.approx(given["hours"])
    assert cost["with_weights"]["job"]["usd"] == pytest.approx(given["usd"])
    for flag in ("--exchange=weights", f"--max-hours={0.6 * cost['job']['hours']}"):
        assert "trains differently from one machine" in shape(*job, flag).stdout


def test_modals_price_has_the_cores_and_memory_that_are_asked_for():
    def price(*flags):
        return answer("--model=qwen3-8b", *flags)["islands"][0]["price"]["usd_h"]

    assert price("--gpu=modal:1xh100[mem=132]") == pytest.approx(price("--gpu=modal:1xh100") + 2.4)
    found = price("--budget=10", "--clouds=modal", "--gpus=h100", "--learner-cpus=14")
    assert found == pytest.approx(price("--gpu=modal:1xh100") + 1.419)
