# SPDX-License-Identifier: Apache-2.0
"""`yeto shape --training-mode rl`, and the dry run of an RL launch on rented GPUs."""

import json
import re
import shlex
from pathlib import Path

import pytest
from shared.combinations import VARIANT
from shared.rl.rl_runs import rl  # noqa: F401
from shared.runs.lab import lab  # noqa: F401
from shared.runs.shape_fixtures import CONFIG, answer, model, shape

__all__ = ["model"]  # a fixture

RL = "--training-mode=rl"
STORE = "--rl-store=s3://bucket/rl"
LONG = ("--rollout-max-response-len=8192", "--rollout-batch-size=128")
LARGE = {"num_hidden_layers": 80, "hidden_size": 8192, "intermediate_size": 28672}
LARGE |= {"num_attention_heads": 64}
QWEN3_30B = {"model_type": "qwen3_moe", "num_hidden_layers": 48, "hidden_size": 2048}
QWEN3_30B |= {"num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128}
QWEN3_30B |= {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768}


def plan(model, *flags, code=0):
    return answer(RL, "--model", model, *flags, code=code)


def change(model, **config):
    Path(model, "config.json").write_text(json.dumps(CONFIG | config))


def launch_line(text):
    (line,) = [line for line in text.splitlines() if line.startswith("to launch")]
    return shlex.split(line)[3:]


def test_the_text_leads_with_the_plan_and_its_price(model):
    lines = shape(RL, "--model", model, "--budget=30", "--total-steps=100").stdout.splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["plan", "price", "total"]
    assert "rounds per hour" in lines[0] and "for traffic" in lines[1]
    assert any("never measured on a GPU" in line for line in lines)


def test_json_has_every_key_of_an_sft_plan(model):
    sft, found = answer("--model", model, "--budget=30"), plan(model, "--budget=30")
    assert set(found) - set(sft) == {"rl"} and set(sft) < set(found)
    assert set(found["islands"][0]) == set(sft["islands"][0])
    assert all(name.startswith("rl_") for name in set(found["constants"]) - set(sft["constants"]))


@pytest.mark.slow(reason="searches several budgets")
def test_more_budget_gives_more_rounds_and_traffic_is_inside_it(model):
    speeds = []
    for budget in (4, 12, 60):
        found = plan(model, f"--budget={budget}", STORE, *LONG)
        machines = found["budget_cost_with_margin"]
        traffic = found["egress_usd_h_min"] + found["cost"]["copies_usd_h"]
        beyond_margin = found["rl"]["budgeted_usd_h"] - machines - traffic
        assert -1e-9 < beyond_margin < found["cost"]["storage_usd_h"]
        assert machines < found["rl"]["budgeted_usd_h"] <= budget
        speeds.append(found["rl"]["rounds_per_h"])
    assert speeds == sorted(set(speeds))


def test_carrying_responses_over_helps_unless_the_kv_cache_is_full(model):
    def gain(*flags):
        job = ("--gpu=aws:8xh100", "--rollout-num-gpus-per-engine=1", *flags)
        default = plan(model, *job)["rl"]
        assert (default["placement"], default["max_policy_age"]) == ("colocated", 2)
        seconds = sum(default["seconds_per_round"].values())
        assert default["rounds_per_h"] == pytest.approx(3600 / seconds)
        waiting = plan(model, *job, "--rl-max-policy-age=0")["rl"]
        return default["rounds_per_h"] / waiting["rounds_per_h"]

    assert gain(LONG[0]) > 1.5
    assert gain(*LONG, "--rollout-memory-fraction=0.3") < 1.1
    # Long prompts are prefilled again, and short responses have no tail to hide.
    assert gain("--rollout-max-prompt-len=8192", "--rollout-max-response-len=8") < 1


@pytest.mark.parametrize("flag", ["--rl-sync-mode=strict", "--deterministic"])
def test_no_partition_is_advised_only_for_its_higher_default_age(model, flag):
    job = ("--gpu=aws:8xh100", LONG[0], flag)
    assert plan(model, *job)["rl"]["max_policy_age"] == 0
    assert "--rl-rollout-gpus" not in shape(RL, "--model", model, *job).stdout
    assert plan(model, *job, "--rl-rollout-gpus=4")["rl"]["max_policy_age"] == 2


def test_a_found_fleet_is_launched_at_the_age_that_it_was_compared_at(model):
    found = plan(model, "--budget=300", "--clouds=lambda", "--deterministic", STORE, *LONG)
    assert (found["rl"]["placement"], found["rl"]["max_policy_age"]) == ("decoupled", 0)
    assert re.search("--rl-max-policy-age.0", " ".join(found["launch_argv"]))


def test_the_search_finds_the_best_split_of_a_machine(model):
    only = ("--clouds=lambda", "--gpus=h100", "--budget=60", "--rollout-num-gpus-per-engine=1")
    found = plan(model, *only, *LONG)
    named = [f"--gpu={found['islands'][0]['slot']}", only[-1], *LONG]
    splits = [[f"--rl-rollout-gpus={n}"] for n in range(1, found["islands"][0]["gpus_per_node"])]
    speeds = [plan(model, *named, *split)["rl"]["rounds_per_h"] for split in [[], *splits]]
    assert len(set(speeds)) > 4 and max(speeds) < 1.02 * found["rl"]["rounds_per_h"]
    assert found["rl"]["rounds_per_h"] in speeds


@VARIANT
def test_a_found_fleet_gives_the_same_plan_when_it_is_named(model):
    found = plan(model, "--budget=110", STORE, *LONG, "--min-islands=2", "--top=2")
    assert found["rl"]["placement"] == "decoupled" and len(found["next_best"]) == 1
    roles = [island["role"] for island in found["rl"]["islands"]]
    assert roles.count("trainer") == 2 and roles.count("rollout") % 2 == 0
    text = shape(RL, "--model", model, "--budget=110", STORE, *LONG, "--min-islands=2").stdout
    assert answer(*[w for w in launch_line(text)[1:-4] if w != "--offline"])["rl"] == found["rl"]
    capped = answer(*[word for word in found["launch_argv"][2:] if word != "--offline"])
    assert capped["rl"]["rounds_per_h"] == found["rl"]["rounds_per_h"]


@VARIANT
def test_the_last_rollout_island_is_worth_renting(model):
    found = plan(model, "--budget=300", "--clouds=lambda", STORE, *LONG)
    trainer, *rollouts = (island["slot"] for island in found["islands"])
    line = [f"--{flag}={value}" for flag, value in found["rl"]["layout_flags"].items()]
    line += [f"--gpu={trainer}", f"--rl-rollout-fleet={','.join(rollouts[:-1])}", STORE, *LONG]
    share = min(0.05, 1 / (3 * len(found["islands"])))
    assert plan(model, *line)["rl"]["rounds_per_h"] < (1 - share) * found["rl"]["rounds_per_h"]


def test_the_checkpoint_of_several_trainers_is_traffic_too(model):
    line = ("--gpu=2*gcp:8xh100", "--output=s3://bucket/result", "--checkpoint-every=3600")
    found = plan(model, *line)
    gb = (8 + 2 * 12 * 12) * found["trained_values"] / 1e9  # With twelve cuts of each trainer.
    assert found["cost"]["copies_usd_h"] == pytest.approx(gb * 0.12)
    assert found["rl"]["budgeted_usd_h"] == found["cost"]["budgeted_usd_h"]


def test_the_search_keeps_to_the_given_sizes(model):
    sizes = ("--actor-gpus=4", "--actor-nodes=2", "--rollout-num-gpus=6", "--parameter-mode=full")
    islands = plan(model, "--budget=200", STORE, *sizes)["islands"]
    assert (islands[0]["nodes"], islands[0]["gpus_per_node"]) == (2, 4)
    assert sum(island["gpus_per_node"] for island in islands[1:]) == 6


def test_without_a_fleet_it_names_the_budget_that_has_one(model):
    (way,) = plan(model, "--budget=0.5", code=1)["ways_out"]
    assert plan(model, *way.split())["islands"]
    plan(model, f"--budget={float(way.split()[1]) - 0.02}", code=1)


def test_a_model_that_needs_parallelism_gets_its_flags(model):
    change(model, **LARGE)
    found = plan(model, "--gpu=aws:8xh100")["rl"]
    assert {"tensor-parallel", "rollout-num-gpus-per-engine"} == set(found["layout_flags"])
    plan(model, "--gpu=aws:8xh100", "--rollout-num-gpus-per-engine=1", code=1)
    (island,) = found["islands"]
    assert island["peak_gb_per_device"] < 80 and island["trainer"]["runtime"] == "megatron"
    words = plan(model, "--budget=60", "--gpus=h100")["launch_argv"]  # A B200 holds it whole.
    assert any(word.startswith("--tensor-parallel=") for word in words)


def test_auto_takes_the_native_backend_where_miles_does_not_fit(model):
    change(model, **LARGE)
    found = plan(model, "--gpu=aws:8xh100", "--tensor-parallel=1")["rl"]
    assert found["backend"] == "native" and "does not fit" in found["backend_reason"]
    assert found["layout_flags"]["shard"] == "fsdp"
    plan(model, "--gpu=aws:8xh100", "--tensor-parallel=1", "--rl-backend=miles", code=1)


@pytest.mark.parametrize("fleet", ["--gpu=aws:8xh100", "--gpu=ssh:8xh100@box", "--budget=60"])
def test_auto_takes_the_native_backend_where_miles_loops_over_experts(model, fleet):
    assert plan(model, fleet)["rl"]["backend"] == "miles"  # The model is dense.
    change(model, **QWEN3_30B)
    found = plan(model, fleet)
    assert "--rl-backend=native" in found["launch_argv"]
    assert "experts one by one" in found["rl"]["backend_reason"]


def test_the_loop_over_experts_counts_only_those_of_a_rank(model):
    change(model, **QWEN3_30B)
    whole, split = (
        plan(model, "--gpu=aws:8xh100", "--rl-backend=miles", size)["rl"]["seconds_per_round"]
        for size in ("--expert-parallel=1", "--expert-parallel=8")
    )
    # Each GPU has 4 micro-batches. Each takes 3 passes over 48 layers, with 128 or 16 experts.
    saved_s = whole["training"] - split["training"]
    assert saved_s == pytest.approx(4 * 3 * 48 * (128 - 16) * 1e-4, 0.01)


def test_where_nothing_fits_the_refusal_names_the_real_limit(model):
    assert "GB of RAM" in shape(RL, "--model", model, "--gpu=aws:1xl4").stdout
    change(model, **LARGE)
    assert (
        "GB per device" in shape(RL, "--model", model, "--gpu=aws:8xa100", "--tuning=full").stdout
    )


def test_an_engine_with_a_tiny_cache_gets_more_gpus(model):
    line = ("--gpu=ssh:8xl4@box", "--rl-backend=verl", "--rollout-max-response-len=4096")
    (cramped,) = plan(model, *line, "--rollout-num-gpus-per-engine=1")["rl"]["islands"]
    (chosen,) = plan(model, *line)["rl"]["islands"]
    assert cramped["engines"]["responses_at_once"] < 16 and chosen["engines"]["gpus_each"] == 2


def test_a_colocated_trainer_moves_to_the_host(model):
    found = plan(model, "--gpu=aws:8xa100")["rl"]
    trainer, engines = (found["islands"][0][part] for part in ("trainer", "engines"))
    assert engines["reserved_gb"] == 32 and 16 < trainer["offloaded_gb"] < 19
    assert trainer["host_need_gb"] > 8 * 2 * 16  # Per GPU, the trainer's and the engine's weights.
    assert found["seconds_per_round"]["release"] > 4 * 16 / 10  # Each goes both ways at 10 GB/s.
    greedy = plan(model, "--gpu=aws:8xa100", "--rollout-memory-fraction=0.99")["rl"]
    assert 32 < greedy["islands"][0]["engines"]["reserved_gb"] < 38


def test_a_model_that_megatron_cannot_train_is_planned_for_the_native_backend(model):
    change(model, model_type="gemma2")
    assert "--rl-backend=native" in plan(model, "--budget=20")["launch_argv"]


def test_memory_counts_the_reference_model_and_the_frameworks_host_copy(model):
    def trainer(*flags):
        found = plan(model, "--gpu=aws:8xh200", "--tuning=full", *flags)
        return found["rl"]["islands"][0]["trainer"]

    assert trainer()["terms"]["reference"] == 0
    kl = "--rl-kl-coef=0.1"
    assert trainer(kl)["host_need_gb"] - trainer()["host_need_gb"] == pytest.approx(4 * 8.03, 0.01)
    native = trainer(kl, "--rl-backend=native")
    assert native["terms"]["reference"] == pytest.approx(4 * 8.03 / 8, 0.01)
    own = trainer("--rl-backend=native", "--gradient-checkpointing=on")  # As the framework.
    more = 8 - 4  # The gathered moments, but one copy of the anchors less than for slices.
    assert trainer()["host_need_gb"] - own["host_need_gb"] == pytest.approx(
        1.06 * more * 8.03, 0.01
    )


def test_traffic_is_priced_by_where_islands_and_store_are(model):
    fleet = ("--gpu=aws:8xh200@us-west-2", "--rl-rollout-fleet=2*lambda:8xh100", STORE)
    found = plan(model, *fleet, "--tuning=full")["rl"]
    traffic, weights = found["traffic"], 2 * 8.03e9
    assert traffic["release_download_bytes"] == pytest.approx(weights / 100, 0.01)
    assert traffic["release_upload_bytes"] == pytest.approx(weights / 100 + weights / 16, 0.01)
    usd = 0.02 * traffic["release_upload_bytes"] + 2 * 0.09 * traffic["release_download_bytes"]
    assert traffic["releases_usd_h"] == pytest.approx(found["rounds_per_h"] * usd / 1e9)
    assert traffic["syncer_bytes_per_h"] == 0
    budget = found["budgeted_usd_h"] - traffic["releases_usd_h"] / 2
    assert plan(model, *fleet, "--tuning=full", f"--budget={budget}", code=1)["refusals"]


def test_strict_islands_exchange_at_every_step_and_wait_for_it(model):
    line = ("--gpu=aws:8xh100@us-east-1,aws:8xh100@us-west-2", "--rl-mini-batches=4")
    free, strict = (plan(model, *line, f"--rl-sync-mode={mode}") for mode in ("async", "strict"))
    for found, exchanges in ((free, 1), (strict, 10)):
        per_round = found["rl"]["traffic"]["syncer_bytes_per_h"] / found["rl"]["rounds_per_h"]
        assert per_round == pytest.approx(2 * exchanges * 8 * found["trained_values"])
    assert strict["rl"]["rounds_per_h"] < free["rl"]["rounds_per_h"]


def test_gpus_without_bf16_train_in_fp16_with_the_native_backend(model):
    change(model, num_hidden_layers=2)
    found = plan(model, "--gpu=ssh:4xv100-32gb@box", "--tuning=full")
    assert "--dtype=fp16" in found["launch_argv"]
    assert found["rl"]["islands"][0]["trainer"]["runtime"] == "native"
    assert found["rl"]["traffic"]["release_format"] == "full"


def test_the_speed_of_cpus_is_unknown(model):
    change(model, num_hidden_layers=1, hidden_size=256, vocab_size=320)
    found = plan(model, "--gpu=local:2xcpu")["rl"]
    assert found["rounds_per_h"] is None and found["traffic"]["releases_usd_h"] is None
    assert found["islands"][0]["trainer"]["runtime"] == "native"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--flops=100", "--flops does not apply to RL"),
        ("--budget=9 --rl-rollout-fleet=aws:1xl4", "--rl-rollout-fleet needs --gpu"),
        ("--gpu=aws:8xh100 --actor-gpus=4", "--gpu and --actor-gpus exclude each other"),
    ],
)
def test_flags_that_cannot_guide_the_search_are_refused(model, flags, expected):
    assert expected in shape(RL, "--model", model, *flags.split()).stderr


@pytest.fixture
def project(rl):  # noqa: F811
    """`yeto` in a namespace without a route, beside org/model, org/prompts and project.rewards."""
    folder = rl.lab.folder
    (folder / "org/prompts").mkdir(parents=True)
    (folder / "prompts.jsonl").rename(folder / "org/prompts/train.jsonl")
    config = rl.lab.model.rename(folder / "org/model") / "config.json"
    longer = {"max_position_embeddings": 2048}  # For the default lengths of prompt and response.
    config.write_text(json.dumps(json.loads(config.read_text()) | longer))
    (folder / "project").mkdir()
    (folder / "project/__init__.py").touch()
    (folder / "project/rewards.py").write_text("def score(sample):\n    return 1.0\n")

    def dry_run(line):
        done = rl.lab(*(line.split() if isinstance(line, str) else line))
        assert done.returncode == 0, done.stdout + done.stderr
        assert not (rl.lab.home / "runs").exists()
        return json.loads(done.stdout) if done.stdout.startswith("{") else done.stdout

    return dry_run


INPUTS = "--model org/model --data org/prompts --reward-function project.rewards:score"


def lines_of(found, topic):
    return [line.partition(": ")[2] for line in found["rl"]["plan"] if line.startswith(topic + ":")]


@pytest.mark.slow(reason="the check imports PyTorch")
def test_two_gpu_islands_are_planned_with_the_command_line_of_miles(project):
    found = project(
        "launch --training-mode rl --gpu aws:8xa100@us-east-1,aws:8xa100@us-west-2 "
        f"{INPUTS} --rollout-batch-size 16 --n-samples-per-prompt 4 --total-steps 8 --dry-run"
    )
    (words,) = lines_of(found, "miles arguments")
    for option in ("actor-num-gpus-per-node 8", "n-samples-per-prompt 4", "num-rollout 8"):
        assert f"--{option} " in words.replace("=", " ")
    for topic in ("placement", "algorithm", "trainer environment", "engine", "engine command"):
        assert lines_of(found, topic), topic
    assert all({"--ranks=8", "--device=cuda"} <= set(one["flags"]) for one in found["islands"])
    estimate = found["rl"]["estimate"]
    assert [island["engines"]["count"] for island in estimate["islands"]] == [8, 8]
    assert estimate["traffic"]["syncer_usd_h"] > 0 and estimate["cost_total"] > 0
    assert found["rl"]["summary"][0].startswith("plan       2 islands train")
    assert "placement  colocated, policy age 2" in found["rl"]["summary"]
    assert any("a launch could not rent on aws" in note for note in found["warnings"])


@pytest.mark.slow(reason="each of three checks imports PyTorch")
def test_the_printed_line_apply_and_a_launch_with_a_budget_rent_the_same(project):
    line = f"--training-mode rl {INPUTS} --budget 20 --offline --rollout-max-response-len 64"
    line += " --rollout-batch-size 4096"
    printed = project([*launch_line(project(f"shape {line}")), "--dry-run"])
    applied = project(f"shape {line} --apply --dry-run")
    direct = project(f"launch {line} --dry-run")
    estimates = [json.dumps(one["rl"]["estimate"]) for one in (printed, applied, direct)]
    assert len({re.sub(r"max=[\d.]+,", "", text) for text in estimates}) == 1  # A price cap.
    assert printed["rl"]["plan"] == direct["rl"]["plan"]
    for flag, value in printed["rl"]["estimate"]["layout_flags"].items():
        assert f"--{flag}={value}" in direct["islands"][0]["flags"]


@pytest.mark.slow(reason="the check imports PyTorch")
def test_the_check_sees_each_size_of_trainer_island(project):
    found = project(
        f"launch --training-mode rl --gpu local:4xh100,local:2xh100,local:2x1xcpu {INPUTS} "
        "--rl-rollout-fleet 3*local:1xh100 --rl-store store --tuning full --dry-run"
    )
    assert lines_of(found, "trainer") == ["miles with fsdp", "miles with fsdp", "native"]
    assert [line[:5] for line in lines_of(found, "trainer island")] == ["1 x 4", "1 x 2", "2 x 1"]
    for words, ranks in zip(lines_of(found, "miles arguments"), (4, 2), strict=True):
        assert f"--actor-num-gpus-per-node {ranks} " in words.replace("=", " ")
    runtimes = [one["trainer"]["runtime"] for one in found["rl"]["estimate"]["islands"][:3]]
    assert runtimes == ["fsdp", "fsdp", "native"]
