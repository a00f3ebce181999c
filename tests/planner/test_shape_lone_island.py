# SPDX-License-Identifier: Apache-2.0
"""The plan of one island: its head node, checkpoint interval and total, and what it could save."""

import csv
import json
import re
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import cloud
from shared.runs.lab import lab
from shared.runs.shape_fixtures import answer, dry_run, model, shape

__all__ = ["cloud", "dry_run", "lab", "model"]  # fixtures
pytestmark = pytest.mark.usefixtures("model")  # For its empty home.

ROOT = Path(__file__).parents[2]
FULL = ("--model=llama31-8b", "--tuning=full", "--tokens=600M", "--global-batch-size=128")
LORA = ("--model=llama31-8b", "--tokens=60M", "--batch-examples=128")
ONE = "--gpu=aws:8xb200"
BUCKET = "--output=s3://bucket/result"


def checkpoint_every(plan):
    (setting,) = plan["cost"]["settings"]
    return float(setting["value"])


@pytest.mark.parametrize("size", ["8b", "70b"])
def test_with_a_bucket_the_head_is_small_for_any_model(size):
    cost = answer(f"--model=llama31-{size}", *FULL[1:], "--gpu=aws:2x8xb200", BUCKET)["cost"]
    assert (cost["exchange"], cost["state_to_bucket"]) == ("none", True)
    assert cost["head_instance_type"].startswith("m6i.") and cost["head_usd_h"] < 0.2
    assert cost["job"]["usd_parts"]["last_download"] == 0 and cost["with_bucket"] is None


@pytest.mark.parametrize("machines", [ONE, "--budget=100"])
def test_a_launch_has_the_planned_head_and_interval(dry_run, machines):
    plan, launched = (
        json.loads(dry_run(command, *FULL, machines, BUCKET).stdout)
        for command in ("shape", "launch")
    )
    flags = {name: flag["value"] for name, flag in launched["flags"].items()}
    assert flags["syncer-instance-type"] == plan["cost"]["head_instance_type"]
    assert flags["head-cost"] == plan["cost"]["head_usd_h"] < 0.2
    assert flags["checkpoint-every"] == checkpoint_every(plan)
    assert flags["syncer-memory"] <= 16
    assert flags["disk-size"] < 220 + 2 * 12 * 8  # Two snapshots, for when the bucket fails.


def test_without_a_bucket_the_plan_says_what_one_would_save():
    plan = answer(*FULL, ONE)
    offer = plan["cost"]["with_bucket"]
    saved = plan["cost"]["job"]["usd"] - offer["job"]["usd"]
    assert saved > 15 and offer["work_at_risk_s"] < plan["work_at_risk_s"]
    assert (
        f"{offer['flag']} in us-east-1 would save about {saved:.2f} $" in shape(*FULL, ONE).stdout
    )
    assert answer(*FULL, ONE, *offer["flag"].split())["cost"]["state_to_bucket"]


@pytest.mark.parametrize("job", [FULL, LORA])
@pytest.mark.parametrize("flags", [["--budget=100"], [ONE, BUCKET], [ONE, "--on-demand"]])
def test_the_interval_is_at_most_a_quarter_of_the_run(job, flags):
    plan = answer(*job, *flags)
    assert checkpoint_every(plan) <= 3600 * plan["cost"]["job"]["training_hours"] / 4
    assert "quarter" not in str(plan["warnings"])


@pytest.mark.parametrize(
    "flags",
    [[ONE, "--checkpoint-every=7200"], ["--gpu=gcp:8xb200", BUCKET, "--uplink=10000"]],
    ids=["typed", "dear"],
)
def test_a_longer_interval_gets_a_warning_with_one_that_does_not(flags):
    (warning,) = (one for one in answer(*FULL, *flags)["warnings"] if "quarter" in one)
    shorter = re.search(r"give (--checkpoint-every \d+)", warning)[1].split()
    kept = [flag for flag in flags if "checkpoint" not in flag]
    assert "quarter" not in str(answer(*FULL, *kept, *shorter)["warnings"])


@pytest.mark.parametrize("flags", [[], [BUCKET], ["--snapshot-store=s3://bucket/snapshots"]])
def test_the_total_agrees_with_the_hourly_price(flags):
    cost = answer(*FULL, ONE, *flags)["cost"]
    job, parts = cost["job"], cost["job"]["usd_parts"]
    assert sum(parts.values()) == pytest.approx(job["usd"])
    for part in ("islands", "head", "storage"):
        assert 0 < parts[part] == pytest.approx(job["hours"] * cost[f"{part}_usd_h"])
    hourly = job["training_hours"] * cost["traffic_usd_h"]
    first_and_last = 2.2 * 0.02 * cost["checkpoint_bytes"] / 1e9
    assert hourly < parts["traffic"] < hourly + first_and_last


def test_the_last_download_is_counted_and_can_be_discarded():
    cost = answer(*FULL, ONE)["cost"]
    gb = (96.4 + 16.1) * 0.09
    waiting = cost["job"]["download_hours"] * cost["head_usd_h"]
    assert cost["job"]["usd_parts"]["last_download"] > gb + waiting > 15
    less = answer(*FULL, ONE, "--discard-checkpoint")["cost"]
    saved = cost["job"]["usd"] - less["job"]["usd"]
    assert cost["discard_checkpoint_saves_usd"] == pytest.approx(saved, rel=0.02)
    assert less["discard_checkpoint_saves_usd"] is None
    assert "--discard-checkpoint" not in shape(*LORA, ONE).stdout


def test_one_sentence_says_what_is_at_risk():
    text = shape(*FULL, ONE).stdout
    assert text.count("training is lost") == 1 and "losing the" not in text
    rare = (*FULL, ONE, "--checkpoint-every=7200")
    assert answer(*rare, "--snapshot-store=s3://bucket/snapshots")["work_at_risk_s"] < 600


@pytest.mark.parametrize("flags", [[], [BUCKET], ["--price-margin=0"]])
def test_a_proposed_budget_is_enough(flags):
    (way,) = (w for w in answer(*FULL, *flags, "--budget=1", code=1)["ways_out"] if "budget" in w)
    assert answer(*FULL, *flags, *way.split())["cost"]["budgeted_usd_h"] <= float(way.split()[1])


@pytest.mark.parametrize("flags", [[], [BUCKET]])
def test_a_proposed_cost_limit_is_enough(flags):
    job = (*FULL, *flags, "--clouds=aws", "--budget=100")
    (way,) = (w for w in answer(*job, "--max-cost=20", code=1)["ways_out"] if "max-cost" in w)
    assert answer(*job, *way.split())["cost"]["job"]["usd"] <= float(way.split()[1])


def test_a_slow_upload_counts_in_the_interval():
    warnings = answer(*FULL, ONE, BUCKET, "--uplink=200", "--checkpoint-every=30")["warnings"]
    assert any("quarter" in one and "an upload alone takes" in one for one in warnings)


def test_disks_are_priced_in_the_tier_that_is_rented():
    source = (ROOT / "python/yeto/bridge/sky/tasks.py").read_text()
    clouds = re.findall(r'"(\w+)"', re.search(r"^FAST_DISK = (.*)", source, re.M)[1])
    size = re.search(r"^FAST_DISK_GB = (\d+)", source, re.M)[1]
    rows = csv.DictReader((ROOT / "src/yeto/fleet/catalogue/storage.csv").read_text().splitlines())
    fast = {row["cloud"]: row["fast_from_gb"] for row in rows if row["fast_from_gb"]}
    assert fast == dict.fromkeys(clouds, size)
