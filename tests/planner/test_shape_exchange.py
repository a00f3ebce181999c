# SPDX-License-Identifier: Apache-2.0
"""--exchange auto: the planner's choice between gradients and weights, and its reasons."""

import pytest
from shared.runs.shape_fixtures import answer, shape

JOB = ("--model=llama31-8b", "--global-batch-size=128")
NEAR = "--gpu=" + ",".join(["nebius:1xh100@eu-north1"] * 4)
FAR = "--gpu=aws:1xl40s@us-east-2,aws:1xl40s@us-east-2,nebius:1xh100@eu-north1"


def test_lora_in_one_region_exchanges_gradients_and_is_worth_more():
    plan, weights = answer(*JOB, NEAR), answer(*JOB, NEAR, "--exchange=weights")
    assert plan["cost"]["exchange"] == "gradients"
    assert plan["cost"]["syncer"] == "nebius/eu-north1"
    assert plan["worth"]["share"] > 0.95 > 0.8 > weights["worth"]["share"]
    text = shape(*JOB, NEAR).stdout
    assert "weights would give" in text and "--exchange=gradients" in text


@pytest.mark.parametrize(
    "flags",
    [
        (NEAR, "--uplink=10", "--downlink=10"),
        ("--gpu=aws:8xh100@us-east-2,nebius:8xh100@eu-north1", "--tuning=full"),
    ],
)
def test_a_slow_link_or_a_large_payload_keeps_weights(flags):
    cost = answer(*JOB, *flags)["cost"]
    assert cost["exchange"] == "weights" and cost["other_exchange"]


@pytest.mark.parametrize(
    "flag",
    [
        "--sync-interval-steps=8",
        "--outer=sgd",
        "--total-steps=99",
        "--lockstep",
        "--min-round-ms=9",
        "--optimizer=sgd",
    ],
)
def test_a_command_written_for_weights_keeps_them(flag):
    cost = answer(*JOB, NEAR, flag)["cost"]
    assert cost["exchange"] == "weights" and flag.partition("=")[0] in cost["exchange_reason"]


def test_dear_traffic_is_counted_per_step_and_sent_in_two_bits():
    job = ("--model=llama31-8b", "--global-batch-size=32", FAR, "--exchange=gradients")
    job += ("--syncer-region=gcp/us-central1",)
    chosen, q4 = answer(*job)["cost"], answer(*job, "--wire-dtype=q4")["cost"]
    assert chosen["push_bytes"] == pytest.approx(q4["push_bytes"] * 68 / 132, rel=0.01)
    assert 1 < chosen["traffic_usd_h"] < q4["traffic_usd_h"]


def test_a_small_batch_is_named():
    done = shape("--model=llama31-8b", "--global-batch-size=2", NEAR, "--exchange=gradients")
    assert "the batch is too small to keep these GPUs busy" in done.stdout


@pytest.mark.parametrize("budget", [6, 15, 40])
def test_a_search_keeps_the_budget_and_the_training_of_one_machine(budget):
    plans = {
        name: answer(*JOB, f"--budget={budget}", f"--exchange={name}")
        for name in ("auto", "weights", "gradients")
    }
    assert all(plan["cost"]["budgeted_usd_h"] <= budget for plan in plans.values())
    assert plans["gradients"]["cost"]["exchange"] == "gradients"
    worth = {name: plan["worth"]["tokens_per_s"] for name, plan in plans.items()}
    assert plans["auto"]["cost"]["exchange"] != "weights"
    assert worth["auto"] >= 0.98 * worth["gradients"]


def test_weights_are_merged_as_often_as_links_and_traffic_prices_allow():
    def launch_line(*flags):
        return set(answer(*JOB, "--exchange=weights", *flags)["launch_argv"])

    often = "--sync-interval-steps=6"
    assert {often, "--wire-dtype=q4"} <= launch_line(NEAR)
    assert often not in launch_line(NEAR, "--uplink=1", "--downlink=1")
    assert often not in launch_line(FAR, "--lora-r=512", "--syncer-region=gcp/us-central1")


@pytest.mark.parametrize(
    ("flags", "codec"),
    [
        (("--gpu=2*lambda:8xh100",), "f32"),
        (("--gpu=2*lambda:8xh100", "--uplink=1000"), "bf16"),
        (("--gpu=2*lambda:8xh100", "--uplink=200"), None),
        (("--gpu=2*lambda:8xh100", "--wire-dtype=q4"), "q4"),
        (("--gpu=aws:8xh100,gcp:8xh100",), None),
    ],
)
def test_gradients_are_uncompressed_where_the_link_is_fast_and_cheap(flags, codec):
    plan = answer("--model=llama31-8b", "--batch-examples=2048", "--exchange=gradients", *flags)
    assert plan["launch_config"].get("wire-dtype") == codec
