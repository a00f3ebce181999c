# SPDX-License-Identifier: Apache-2.0
"""What a plan costs with its traffic, what the planner picks to lower that, and how it says so."""

import json
import re
import shlex

import pytest
from shared.paths import ROOT
from shared.runs.islands import RunOf, islands
from shared.runs.shape_fixtures import answer, model, shape

__all__ = ["islands", "model"]  # fixtures
pytestmark = pytest.mark.usefixtures("model")  # For its empty home.

QUICK_START = ("--model", "qwen35-9b", "--budget", "40")
TWO_CLOUDS = ("--model=qwen35-9b", "--gpu=aws:8xh100@us-east-2,gcp:8xh100")
BUCKET = "--output=s3://bucket/result"


def picks(plan):
    return {one["flag"]: one["value"] for one in plan["cost"]["settings"] if one["picked"]}


@pytest.mark.parametrize("output", [(), (BUCKET,)])
def test_the_quick_start_stays_within_its_budget_with_little_traffic(output):
    plan = answer(*QUICK_START, *output)
    cost = plan["cost"]
    machines = sum(island["price"]["usd_h"] for island in plan["islands"])
    traffic = plan["egress_usd_h_min"] + cost["copies_usd_h"]
    assert cost["total_usd_h"] == pytest.approx(
        machines + 0.4 + traffic + cost["backups_usd_h"] + cost["storage_usd_h"]
    )
    assert cost["total_usd_h"] < cost["budgeted_usd_h"] <= 40
    assert 0 < traffic <= 0.1 * cost["total_usd_h"]
    assert (cost["copies_usd_h"] > 0) == bool(output)
    for island in plan["islands"]:
        assert island["tokens_per_s"] > 0.05 * plan["tokens_per_s"]
        assert "atl2" not in str(island["offers"]), "a Local Zone"


@pytest.mark.parametrize("tuning", ["lora", "full"])
def test_backups_count_in_the_price_and_stay_within_their_share(tuning):
    plan = answer(*TWO_CLOUDS, f"--tuning={tuning}", "--no-temporary-bucket")
    cost, backups = plan["cost"], plan["backups"]
    machines = cost["islands_usd_h"] + cost["head_usd_h"]
    assert 0 < cost["backups_usd_h"] <= 0.07 * machines + 1e-9
    assert cost["traffic_usd_h"] == pytest.approx(plan["egress_usd_h_min"] + cost["backups_usd_h"])
    assert backups["islands"] == 2
    assert (backups["island_every_s"] > 300) == (tuning == "full")
    assert plan["head_work_at_risk_s"] == pytest.approx(backups["island_every_s"] + 30)


def test_a_bucket_takes_the_place_of_backups():
    plan = answer(*TWO_CLOUDS, BUCKET)
    assert plan["cost"]["backups_usd_h"] == plan["backups"]["islands"] == 0


@pytest.mark.parametrize(
    ("hosts", "backups", "head_loss"),
    [
        ("bc", "to 2 islands every 5m00s and to this machine", "if the head node fails, up to 5m"),
        ("ab", "to 1 island every 5m00s and to this machine", "if the head node fails, up to 5m"),
        ("b", "to this machine every 5m00s", "if the head node fails, nothing"),
        ("a", "to this machine every 5m00s", "if the head node fails, up to 5m"),
    ],
)
def test_own_hosts_are_told_what_a_lost_head_costs(hosts, backups, head_loss):
    fleet = ",".join(f"ssh:8xh100@{host}" for host in hosts)
    text = shape("--model=qwen35-9b", f"--gpu={fleet}", "--syncer-region=ssh:a").stdout
    assert f"backups    the checkpoint is copied {backups}" in text and head_loss in text


def test_the_text_has_the_plan_and_price_first_and_details_only_on_request():
    text = shape(*QUICK_START).stdout
    assert [line.split()[0] for line in text.splitlines()[:3]] == ["plan", "price", "total"]
    explained = shape(*QUICK_START, "--explain").stdout
    assert explained.startswith(text.partition("\nnote")[0])
    for detail in ("TFLOPs", "quorum", "limited by", "skypilot-catalog", "substitute verda"):
        assert detail in explained and detail not in text


def test_the_printed_command_and_apply_carry_the_picks():
    plan = answer(*QUICK_START, BUCKET)
    (line,) = re.findall("^to launch  yeto launch (.*)", shape(*QUICK_START, BUCKET).stdout, re.M)
    assert picks(plan)["wire-dtype"] == "q4"
    words = plan["launch_argv"][2:]
    assert {f"--{flag}={value}" for flag, value in picks(plan).items()} < set(words)
    assert f"--syncer-region={plan['cost']['syncer']}" in words
    again = answer(*[word for word in words if word != "--offline"])
    assert not picks(again)
    assert again["cost"]["total_usd_h"] == pytest.approx(plan["cost"]["total_usd_h"])
    printed = answer(*[word for word in shlex.split(line)[:-2] if word != "--offline"])
    assert printed["launch_argv"] == plan["launch_argv"]


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ("--wire-dtype=auto", "wire-dtype"),
        ("--wire-dtype=bf16", "wire-dtype"),
        ("--sync-interval-steps=24", "sync-interval-steps"),
        ("--total-steps=800", "sync-interval-steps"),
        ("--checkpoint-every=30", "checkpoint-every"),
        ("--durability=commit", "checkpoint-every"),
        ("--resume-from=adapter", "wire-dtype"),
    ],
)
def test_a_flag_that_was_given_is_not_overridden(given, kept):
    line = (*TWO_CLOUDS, "--lora-r=256", "--output=az://bucket/result")
    assert kept in picks(answer(*line))
    assert kept not in picks(answer(*line, given))


def test_a_head_that_was_placed_stays_there():
    assert answer(*TWO_CLOUDS)["cost"]["syncer"] == "gcp/us-east4"
    assert answer(*TWO_CLOUDS, "--syncer-region=eu-west-1")["cost"]["syncer"] == "aws/eu-west-1"


def test_traffic_can_put_a_named_fleet_above_its_budget():
    line = (*TWO_CLOUDS, "--wire-dtype=f32", "--sync-interval-steps=24")
    budget = f"--budget={answer(*line)['budget_cost_with_margin'] + 1}"
    assert "above --budget" in answer(*line, budget, code=1)["refusals"][0]["what"]
    assert picks(answer(*TWO_CLOUDS, budget))


def test_a_small_checkpoint_is_no_longer_copied_after_every_merge():
    line = ("--model=qwen35-9b", "--gpu=2*gcp:8xh100", "--lora-r=7", BUCKET)
    assert {"--durability=interval", "--checkpoint-every=300"} < set(answer(*line)["launch_argv"])


def test_the_cost_in_loss_is_that_of_the_benchmark_page_or_not_measured():
    def setting(flag):
        codec = [] if "wire-dtype" in flag else ["--wire-dtype=bf16"]
        fleet = "--gpu=2*ssh:8xh100", "--exchange=weights"
        plan = answer("--model=qwen35-9b", *fleet, flag, *codec)
        (one,) = plan["cost"]["settings"]
        return one

    for flag, cell in (
        ("--wire-dtype=q4", "codec=q4"),
        ("--sync-interval-steps=96", "interval=96"),
    ):
        one = setting(flag)
        page = (ROOT / one["loss_source"]).read_text()
        centre, row = (
            [float(x) for x in re.search(rf"\| {name} \| (\S+) .*\| (\S+) ", page).groups()]
            for name in ("centre", cell)
        )
        measured = [row[0] - centre[0], row[1] - centre[1]]
        assert [one["loss_percent_far"], one["loss_percent_near"]] == pytest.approx(measured)
    assert setting("--sync-interval-steps=48")["loss_percent_far"] is None
    assert "loss was not measured" in shape(*TWO_CLOUDS, "--sync-interval-steps=48").stdout


def test_the_planner_tunes_own_machines_only_if_their_link_is_known():
    line = ("--model=qwen35-9b", "--gpu=2*ssh:8xh100")
    assert not picks(answer(*line))
    assert picks(answer(*line, "--uplink=10"))["wire-dtype"] == "q4"


def test_each_host_of_a_pool_has_its_own_price(tmp_path):
    (tmp_path / "home").mkdir()
    prices = {"dear": 30, "cheap": 5, "fair": 12}
    hosts = [
        {"host": name, "gpu": "8xh100", "pool": "lab", "price": prices[name]} for name in prices
    ]
    (tmp_path / "home/hosts.yaml").write_text(json.dumps(hosts))
    plan = answer("--model=qwen35-9b", "--gpu=2*ssh:8xh100@pool/lab", "--budget=20")
    offers = [[offer["usd_h"] for offer in island["offers"]] for island in plan["islands"]]
    assert offers == [[5, 12, 30], [12, 5, 30]] and plan["cost"]["total_usd_h"] == 17


def test_the_whole_job_ends_at_its_first_limit():
    plan = answer(*TWO_CLOUDS, "--tokens=2B")
    cost, job = plan["cost"], plan["cost"]["job"]
    transfers = job["transfers"]
    training_h = 2e9 / plan["tokens_per_s"] / 3600 + transfers["newcomer_hours"]
    idle_h = job["start_hours"] + transfers["final_hours"]
    assert job["hours"] == pytest.approx(idle_h + training_h)
    idle = idle_h * cost["traffic_usd_h"]
    assert job["usd"] == pytest.approx(
        job["hours"] * cost["total_usd_h"]
        - idle
        + transfers["usd"]
        + plan["backups"]["first_usd"]
        + job["usd_parts"]["last_download"]
    )
    shorter = answer(*TWO_CLOUDS, "--tokens=2B", "--local-steps=100")["cost"]["job"]
    assert shorter["work"] == "100 steps per island" and shorter["usd"] < job["usd"]
    assert answer(*TWO_CLOUDS)["cost"]["job"] is None


def test_shape_counts_the_data_as_a_launch_does(islands):
    line = ["--model=model", "--seq-len=128", "--epochs=3", "-o", "json", *islands.backend]
    launch = islands("launch", *line, "--data=rows.jsonl", "--gpu=local:1xcpu", "--dry-run")
    tokens = json.loads(launch.stdout)["check"]["tokens"]
    line += ["--gpu=aws:1xl4", "--offline"]
    plan = json.loads(islands("shape", *line, "--data=rows.jsonl").stdout)
    assert plan["cost"]["job"]["work"] == f"{3 * tokens} tokens"
    missing = json.loads(islands("shape", *line, "--data=./missing.jsonl").stdout)
    assert missing["cost"]["job"] is None
    assert "the size of the data is unknown" in str(missing["warnings"])


@pytest.mark.slow(reason="launches two islands")
@pytest.mark.parametrize(
    ("backend", "flags"),
    [("numpy", ["--outer=direct"]), ("torch", ["--lockstep", "--wire-dtype=q4"])],
)
def test_a_real_run_sends_the_bytes_of_its_plan(islands, backend, flags):
    steps, interval, rank = 96, 6, 64
    if backend == "torch":
        islands.use_torch()
    copy = islands.folder / "copy"
    flags = [*flags, f"--lora-r={rank}", f"--sync-interval-steps={interval}"]
    flags += [f"--local-steps={steps}", f"--checkpoint-copy=file://{copy}", "--fragments=2"]
    flags += ["--model=model", "--gpu=2*local:1xcpu", "--seq-len=128", "--batch-tokens=128"]
    plan = json.loads(islands("shape", "--json", *flags).stdout)
    config = json.loads((islands.model / "config.json").read_text())
    # The NumPy backend trains an adapter of the output layer only.
    scale = rank * (config["hidden_size"] + config["vocab_size"]) / plan["trained_values"]
    planned = {
        name: plan["cost"][f"{name}_bytes"] * (scale if backend == "numpy" else 1)
        for name in ("push", "broadcast", "checkpoint")
    }

    done = islands("launch", *flags, "--data=rows.jsonl", "--val-rows=0", *islands.backend)
    assert done.returncode == 0, done.stderr
    run = RunOf(islands, "yeto", islands.folder)
    run.expect_end("SUCCEEDED")
    seats = run.json("status.json")["seats"]
    # One island also sends the initial values. Local islands all get the final ones, in fp32.
    values = plan["trained_values"] * (scale if backend == "numpy" else 1)
    once = 4 * values
    pushed = min(seat["bytes_pushed"] for seat in seats) / planned["push"]
    received = (min(seat["bytes_received"] for seat in seats) - once) / planned["broadcast"]
    for merges in (pushed, received):
        assert merges <= steps / interval + 1.1, "the run ends with one more merge"
        # Without lockstep, a busy machine merges less often.
        assert merges >= (steps / interval if "--lockstep" in flags else 1)
    copied = sum(file.stat().st_size for file in copy.rglob("*fragment-*"))
    assert copied == pytest.approx(planned["checkpoint"], rel=0.03)


def test_the_total_counts_evaluations_and_the_versions_that_are_uploaded(tmp_path):
    rows = tmp_path / "rows.jsonl"
    rows.write_text((json.dumps({"text": "word " * 800}) + "\n") * 2000)
    job = *TWO_CLOUDS, f"--data={rows}", "--exchange=gradients", "--max-steps=1000"

    def total(*flags):
        return answer(*job, "--batch-examples=64", *flags)["cost"]["job"]

    plain, saving = total(), total("--save-steps=50", "--save-total-limit=2")
    assert (plain["versions"]["uploads"], saving["versions"]["uploads"]) == (0, 2)
    waited = saving["versions"]["upload_wait_hours"]
    assert waited > 0 and saving["hours"] - plain["hours"] == pytest.approx(waited)
    assert saving["usd"] > plain["usd"] + saving["versions"]["usd"] > plain["usd"]
    scored = total("--val-rows=100", "--eval-steps=200", "--save-steps=500")["versions"]
    assert scored["evaluations"] == 7 and scored["evaluation_hours"] > 0


def test_the_total_includes_the_time_for_which_unused_machines_are_kept():
    job = ("--model=llama31-8b", "--gpu=aws:1xl40s", "--tokens=3M")
    plain = answer(*job)["cost"]
    usd, hours = plain["job"]["usd"], plain["job"]["hours"]
    idle_usd_h = sum(plain[f"{part}_usd_h"] for part in ("islands", "head", "storage"))
    for flags, added in (
        ([], idle_usd_h),
        (["--orphan-timeout=7200"], 2 * idle_usd_h),
        (["--max-hours=1"], (1 - hours) * idle_usd_h),
        ([f"--max-cost={usd + 0.9}"], 0.9),
    ):
        kept = answer(*job, "--keep", *flags)["cost"]["job"]
        assert kept["usd"] == pytest.approx(usd + added) and kept["hours"] == hours
        assert kept["usd_parts"]["kept"] == pytest.approx(added)
    assert (
        f"--keep costs {idle_usd_h:.2f} $ of that, for 60 minutes " in shape(*job, "--keep").stdout
    )
    assert "--keep" not in shape(*job).stdout
