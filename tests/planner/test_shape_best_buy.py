# SPDX-License-Identifier: Apache-2.0
"""--budget is a ceiling: the fleet suits the job, and its substitutes do not share one shortage."""

import json
import re
import shlex
from datetime import UTC, date, datetime

import pytest
from PIL import Image
from shared.clouds.rented_fleet import LAUNCH, cloud
from shared.combinations import VARIANT, variant
from shared.runs.lab import lab
from shared.runs.shape_fixtures import answer, model, shape

__all__ = ["cloud", "lab", "model"]  # fixtures

NINE_B = ("--model=qwen35-9b", "--budget=40")
QLORA_70B = ("--model=llama31-70b", "--base-quantization=nf4", "--budget=40")
FLUX = ("--model-kind=diffusion", "--model=flux", "--budget=40")
RL = ("--training-mode=rl", "--model=qwen3-8b", "--rollout-max-response-len=512", "--budget=50")


def gpus(plan):
    return sum(one["nodes"] * one["gpus_per_node"] for one in plan["islands"])


def to_learn(plan):
    """Hours and dollars until the fleet has learned as much as one island would."""
    job, share = plan["cost"]["job"], plan["worth"]["per_token"] if plan["worth"] else 1
    more = (job["hours"] - job["start_hours"]) * (1 / share - 1)
    return job["hours"] + more, job["usd"] + more * plan["cost"]["total_usd_h"]


def slots(island):
    return [offer["slot"] for offer in island["offers"]]


def clouds(island):
    return {slot.partition(":")[0] for slot in slots(island)}


@pytest.mark.parametrize(
    ("job", "gpus_max", "cost_share"),
    [
        ((*NINE_B, "--tokens=10M"), 1, 0.2),
        variant((*QLORA_70B, "--tokens=10M"), 4, 0.8),
        variant((*NINE_B, "--tokens=2B"), 16, 1),
        variant((*NINE_B, "--total-steps=80"), 1, 0.2),
        variant((*FLUX, "--local-steps=1000"), 1, 0.2),
        ((*RL, "--total-steps=20"), 1, 0.2),
    ],
)
def test_a_job_gets_the_cheapest_plan_that_is_nearly_as_quick(model, job, gpus_max, cost_share):
    plan, largest = answer(*job), answer(*job, "--objective=worth")
    assert gpus(plan) <= gpus_max and gpus(largest) >= 8
    (hours, usd), (least_hours, most_usd) = to_learn(plan), to_learn(largest)
    assert hours <= max(1.25 * least_hours, least_hours + 0.5) and usd <= cost_share * most_usd
    for one in (plan, largest):
        single = one["cost"]["single_machine"]
        assert len(single["slots"]) == 1 and single["job"]["usd"] > 0


@pytest.mark.parametrize("job", [(*NINE_B, "--tokens=100M"), (*RL, "--total-steps=500")])
def test_no_smaller_budget_buys_a_better_plan(model, job):
    hours, usd = to_learn(answer(*job))
    for budget in (3, 5, 8, 12, 16, 24, 32):
        other = to_learn(answer(*job[:-2], job[-1], f"--budget={budget}", "--objective=worth"))
        assert other[0] > hours or other[1] >= usd * 0.999, budget


def test_limits_and_objectives_keep_their_meaning(model):
    small = (*NINE_B, "--tokens=10M")
    assert answer(*small, "--max-hours=0.35")["cost"]["job"]["hours"] <= 0.35
    assert len(answer(*small, "--min-islands=2")["islands"]) == 2
    assert answer(*small, "--objective=worth")["islands"] == answer(*NINE_B)["islands"]
    assert gpus(answer(*small, "--objective=time")) >= 8
    assert "does not apply to RL" in shape(*RL, "--objective=tflops").stderr


def test_the_best_single_machine_is_shown_as_it_would_be_planned(model):
    job = ("--model=qwen35-9b", "--budget=150", "--tokens=20B")
    single = answer(*job)["cost"]["single_machine"]
    assert answer(*job, f"--gpu={single['slots'][0]}")["cost"]["job"] == single["job"]
    assert re.search(
        rf"best single machine is 8 x .* {single['job']['usd']:.2f} ", shape(*job).stdout
    )
    assert answer(*job[:2])["cost"]["single_machine"]["tokens_per_s"] > 0


@VARIANT
def test_twenty_photos_get_one_gpu_even_if_the_model_cannot_be_read(model, tmp_path):
    (tmp_path / "photos").mkdir()
    for number in range(20):
        Image.new("RGB", (1024, 1024), (number, 0, 0)).save(tmp_path / f"photos/{number}.JPG")
        (tmp_path / f"photos/{number}.txt").write_text("a dog")
    job = (*FLUX, f"--data={tmp_path}/photos")
    plan = answer(*job)
    assert gpus(plan) == 1 and all(":1x1x" in slot for slot in slots(plan["islands"][0]))
    text = shape(*job).stdout
    assert f"{plan['images_per_s']:.3g} images per second" in text and "tokens" not in text
    assert plan["cost"]["job"]["work"] == "1500 images"


def test_local_rows_are_estimated_if_the_model_cannot_be_read(model, tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"text": "a dog!!"}\n' * 400)
    plan = answer(*NINE_B, f"--data={tmp_path}/rows.jsonl", "--epochs=2")
    assert gpus(plan) == 1 and plan["cost"]["job"]["work"] == "4000 tokens"
    assert "a rough estimate from its files: --model is not on" in str(plan["warnings"])


@pytest.mark.parametrize("job", [NINE_B, (*NINE_B, "--tokens=10M"), RL])
def test_substitutes_are_on_other_clouds_and_on_demand(model, job):
    plan = answer(*job)
    assert any("spot" not in slot for island in plan["islands"] for slot in slots(island))
    spare = plan["target"]["budget_per_hour"] - plan["cost"]["total_usd_h"]
    for island in plan["islands"]:
        assert len(clouds(island)) > 2
        most = island["price"]["usd_h"] + spare + plan["cost"]["traffic_usd_h"]
        assert all(offer["usd_h"] <= most for offer in island["offers"])
    for island in answer(*job, "--spot", "--clouds=aws,gcp")["islands"]:
        assert clouds(island) <= {"aws", "gcp"} and all("spot" in slot for slot in slots(island))


@VARIANT
def test_the_printed_line_sizes_the_fleet_and_keeps_the_substitutes_with_a_key(lab, cloud):
    flags = [word for word in LAUNCH[1:] if word not in ("--data", "rows.jsonl")]
    text = lab("shape", *flags, "--budget=40", "--clouds=aws,lambda,runpod").stdout
    (line,) = re.findall("^to launch  yeto (.*) DATA$", text, re.M)
    lab.env["LAMBDA_API_KEY"] = "key"
    words = [word for word in shlex.split(line) if word != "--offline"]
    done = lab(*words, "rows.jsonl", "--dry-run", "--skip-capacity-check")
    assert done.returncode == 0, done.stderr
    launch = json.loads(done.stdout)
    (island,) = launch["islands"]
    assert ":1x1x" in island["slot"] and clouds(island) == {"aws", "lambda"}
    assert "the substitutes on runpod are left out" in str(launch["warnings"])
    assert launch["cost"]["single_machine"]["job"] == launch["cost"]["job"]


def test_a_plan_says_what_stays_billed_after_a_lost_head(model):
    def notes(fleet):
        return str(answer(NINE_B[0], f"--gpu={fleet}")["warnings"])

    assert "is billed" not in notes("aws:8xh100|verda:1xb200")
    assert "the disk is billed" in notes("nebius:8xh100")
    assert "is billed" not in notes("aws:8xh100,nebius:8xh100[on-demand]")


def test_prices_are_those_of_what_is_rented_and_show_their_age(model):
    line = (NINE_B[0], "--gpu=modal:1xh100,nebius:8xh200,aws:8xh100")
    sandbox, nebius, aws = (one["price"] for one in answer(*line)["islands"])
    assert (round(sandbox["usd_h"], 2), nebius["usd_h"], aws["age_days"]) == (5.29, 19.6, None)
    days = (datetime.now(UTC).date() - date.fromisoformat(nebius["as_of"])).days
    assert nebius["age_days"] == pytest.approx(max(0, days), abs=1)
    assert re.search(
        r"(?s)\nprices +aws .*date unknown.*nebius .* \d+ days old", shape(*line).stdout
    )


def test_the_cuts_of_an_rl_trainer_are_priced(model):
    line = (*RL[:2], "--gpu=aws:8xh100@us-east-2", "--syncer-region=us-west-2")
    plan = answer(*line, "--snapshot-every=600", "--no-temporary-bucket")
    assert plan["work_at_risk_s"] == 600
    gb = 12e-9 * plan["trained_values"]
    to_launcher = 3600 / plan["backups"]["launcher_every_s"] * gb * 0.09
    assert plan["cost"]["traffic_usd_h"] == pytest.approx(6 * gb * 0.02 + to_launcher)
