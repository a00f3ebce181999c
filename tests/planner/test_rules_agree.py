# SPDX-License-Identifier: Apache-2.0
"""Planner, launch and learner agree on what can be trained.

The launches here skip the learner's check, which this process then runs with each island's own
flags. A model has the config.json of a published one beside tiny weights, which no check loads.
"""

import json
import random
import re
import shlex
import shutil
from collections import Counter

import pytest
from shared.clouds.rented_fleet import cloud  # noqa: F401
from shared.combinations import VARIANT
from shared.paths import ROOT
from shared.runs.lab import lab  # noqa: F401
from shared.runs.shape_fixtures import dry_run, printed_launch  # noqa: F401

from yeto._core import flags as table
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.cli import run_check
from yeto.learner.options import parse
from yeto.rl.trainers import choose_backend

QWEN3 = dict(
    model_type="qwen3", num_hidden_layers=36, hidden_size=4096, intermediate_size=12288,
    num_attention_heads=32, num_key_value_heads=8, head_dim=128, vocab_size=151936,
    max_position_embeddings=40960, tie_word_embeddings=False, eos_token_id=2,
)  # fmt: skip
QWEN35 = QWEN3 | dict(
    model_type="qwen3_5_text", num_hidden_layers=32, num_attention_heads=16, num_key_value_heads=4,
    head_dim=256, vocab_size=248320,
)  # fmt: skip
SMALL = QWEN3 | dict(num_hidden_layers=6, hidden_size=256, intermediate_size=512, vocab_size=1024)
MODELS = {
    "qwen3": QWEN3,
    "qwen35": {"model_type": "qwen3_5", "text_config": QWEN35},
    "llama": QWEN3 | dict(model_type="llama", hidden_size=8192, intermediate_size=28672),
    "tied": SMALL | dict(model_type="llama", tie_word_embeddings=True, num_key_value_heads=2),
    "gemma": SMALL | dict(model_type="gemma2", max_position_embeddings=4096),
    "yarn": SMALL | dict(rope_scaling={"rope_type": "yarn", "factor": 4.0}),
    "moe": SMALL
    | dict(model_type="qwen3_moe", num_experts=8, num_experts_per_tok=2, moe_intermediate_size=64),
}
RL = ["--training-mode=rl", "--reward-function=regex:1"]
FLEETS = """--gpu=aws:8xa100 --gpu=aws:8xh100,aws:4xl40s --gpu=aws:1xl4 --gpu=aws:4xt4 --budget=30
--gpu=local:8xh100 --gpu=local:2xa100,local:1xcpu --gpu=local:4xcpu --gpu=aws:8xh100|aws:8xa100
--gpu=local:4xh100[backend=megatron,tp=2] --gpu=aws:2x8xh100 --gpu=local:3xh100""".split()
ANY_FLAGS = """tuning=full tuning=full dora rslora untie base-quantization=nf4 train-modules=lm_head
lora-expert-r=2
shard=fsdp shard=ddp optimizer=sgd optimizer=muon optimizer=adamw-8bit dtype=fp16 dtype=fp32
dtype=bf16 kernel-backend=liger attention-backend=flex attention-backend=flash-attn-2 lora-r=3
fast-paths=off
island-backend=megatron island-backend=megatron island-backend=fsdp tensor-parallel=2
tensor-parallel=4 pipeline-parallel=4 expert-parallel=2 lora-targets=attention ranks=2 quorum=2
lora-targets=q_proj,lm_head packing=off micro-batch-size=2 loss-chunk=1MiB device=cpu spot
snapshot-store=copies controller=local val-rows=4""".split()
SFT_FLAGS = "early-stop=patience=2 eval-worker schedule=wsd warmup=90 lockstep".split()
RL_FLAGS = """rl-backend=miles rl-backend=verl rl-backend=native rl-algorithm=ppo rl-elastic
rl-rollout-gpus=1 rl-rollout-gpus=2 rollout-top-k=5 rollout-top-p=0.9 rollout-engine=hf
rollout-engine=vllm rollout-num-gpus-per-engine=2 rollout-num-gpus-per-engine=3 seq-len=512
rollout-memory-fraction=0.5 rollout-max-response-len=8192 n-samples-per-prompt=1 rl-kl-coef=0.1
rl-mini-batches=999 rl-release-format=adapter rl-rollout-fleet=local:2xh100""".split()

# Flags with free text: a value that a launch accepts, one that it refuses, and the flags they need.
FREE_TEXT = [
    ("early-stop", "patience=3", "3", ["--val-rows=4"]),
    ("rl-backend-arg", "engine.forward_prefetch=true", "prefetch", [*RL, "--rl-backend=verl"]),
    ("template-arg", "enable_thinking=false", "thinking", []),
    ("betas", "0.9,0.95", "0.9", []),
    ("lora-targets", "re:.*q_proj", "re:(", []),
    ("rollout-engine-arg", "--log-level=info", "--port=1", RL),
    ("rl-algorithm-spec", "good.toml", "bad.toml", RL),
    ("reward-weights", "2", "1,2", RL),
    ("reward-function", "regex:2", "regex:(", RL),
    ("reward-function", "regex:3", "score", RL),
    ("rl-env", "http://127.0.0.1:1", "ftp://127.0.0.1:1", RL),
    ("rl-store", "releases", "ftp://127.0.0.1/releases", RL),
]
SLOW = pytest.mark.slow(reason="more flags of the same kind")


def some_flags(rng, choices):
    chosen = rng.sample(choices, rng.randint(1, 4))
    return list({word.partition("=")[0]: f"--{word}" for word in chosen}.values())


@pytest.fixture
def models(lab, monkeypatch):  # noqa: F811
    monkeypatch.chdir(lab.folder)
    monkeypatch.setenv("YETO_HOME", str(lab.home))
    prompts = (json.dumps({"prompt": f"What is {n} + 1?"}) + "\n" for n in range(48))
    (lab.folder / "prompts.jsonl").write_text("".join(prompts))
    (lab.folder / "good.toml").write_text("clip_high = 0.28")
    (lab.folder / "bad.toml").write_text("clip_hihg = 0.28")
    # The configurations have real sizes, so the tiny weights beside them do not fit.
    monkeypatch.setattr("yeto.tasks.causal_lm.tensor_check.check_tensors", lambda *_: [])
    # This depends on the installed Megatron-Core, which the table of rules does not know.
    monkeypatch.setattr("yeto.backends.megatron.check.refuse_cpu", lambda: None)
    for name, config in MODELS.items():
        folder = shutil.copytree(lab.model, lab.folder / name)
        (folder / "config.json").write_text(json.dumps(config))


def check_trainers(launch, model):
    """The learner's report for each trainer of an accepted launch."""
    assert launch.returncode == 0, launch.stdout + launch.stderr
    places = (
        "--data=",
        "--run-dir=",
        "--out-dir=",
        "--syncer=",
        "--token-file=",
        "--tls-",
        "--run-id=",
    )
    reports = []
    for island in json.loads(launch.stdout)["islands"]:
        own = island.get("flags") or island["argv"][3:]
        words = [word for word in own if not word.startswith(places)]
        words += ["--check", f"--model={model}"]
        words += (
            ["--data=prompts.jsonl", "--trainer-remote", "--rollout-remote"]
            if RL[0] in words
            else ["--data=rows.jsonl"]
        )
        if any(word.startswith("--rl-rollout-fleet") for word in words):
            words.append("--rollout-device=cuda")
        if any(word.startswith("--syncer=") for word in own):
            reports.append(json.loads(run_check(parse(words))))
    return reports


@pytest.mark.slow(reason="a random search")
def test_what_one_stage_accepts_the_next_accepts(lab, dry_run, models):  # noqa: F811
    cases = 200
    seen, wrong = Counter(), []
    for case in range(cases):
        rng = random.Random(case)
        model, is_rl = rng.choice(list(MODELS)), case % 3 > 0
        line = [f"--model=./{model}", rng.choice(FLEETS), *(RL if is_rl else [])]
        line += some_flags(rng, ANY_FLAGS + (RL_FLAGS * 2 if is_rl else SFT_FLAGS))
        line += ["--clouds=aws"] * ("--budget=30" in line)  # Only that one has credentials.
        if has_text := case % 4 == 0:
            flag, good, bad, _ = rng.choice(
                [row for row in FREE_TEXT if (RL[0] in row[3]) == is_rl]
            )
            line.append(f"--{flag}={rng.choice([good, bad])}")
        plan = lab("shape", "--offline", *line)
        assert plan.returncode in (0, 1, 64, 65), (line, plan.stderr)
        printed = "to launch" in plan.stdout
        launch = dry_run("launch", *(printed_launch(plan.stdout)[:-2] if printed else line))
        seen[printed] += 1
        try:
            # A launch leaves free text to the learner's check, which `dry_run` skips.
            if printed or (launch.returncode == 0 and not has_text):
                check_trainers(launch, model)
        except (AssertionError, YetoError) as error:
            if "no interpreter for CPUs" not in str(error):  # That depends on what is installed.
                wrong.append(f"{shlex.join(line)}: {str(error)[:400]}")
    assert not wrong, "\n".join(wrong)
    assert min(seen[True], seen[False]) > cases / 6  # Most random flags conflict.


@pytest.mark.parametrize(
    "flag, good, bad, needed",
    [*FREE_TEXT[:1], *(pytest.param(*row, marks=SLOW) for row in FREE_TEXT[1:])],
)
def test_shape_and_launch_agree_on_free_text(lab, dry_run, models, flag, good, bad, needed):  # noqa: F811
    line = ["--model=./qwen3", "--gpu=aws:8xh100", *needed]
    plan = lab("shape", "--offline", *line, f"--{flag}={good}")
    assert "not checked" not in plan.stdout
    check_trainers(dry_run("launch", *printed_launch(plan.stdout)[:-2]), "qwen3")
    plan = lab("shape", "--offline", *line, f"--{flag}={bad}")
    assert plan.returncode in (1, 64) and "to launch" not in plan.stdout
    with pytest.raises((AssertionError, YetoError)) as refusal:
        check_trainers(dry_run("launch", *line, f"--{flag}={bad}"), "qwen3")
    assert getattr(refusal.value, "what", flag) in plan.stdout + plan.stderr


@pytest.mark.slow(reason="two processes import Transformers")
def test_shape_refuses_a_model_that_mlx_would_refuse(lab):  # noqa: F811
    lab.env.pop("PYTHONPATH")  # It hides Transformers.
    line = ["shape", "--model=.", "--gpu=local:1xcpu[backend=mlx]"]
    (lab.folder / "config.json").write_text(json.dumps(SMALL))
    plan = lab(*line).stdout
    assert "to launch" in plan and "not checked" not in plan
    (lab.folder / "config.json").write_text(json.dumps(SMALL | {"hidden_act": "gelu"}))
    plan = lab(*line).stdout
    assert "to launch" not in plan and "hidden_act = gelu" in plan


def test_shape_leaves_to_the_launch_what_it_cannot_check(lab, models):  # noqa: F811
    def plan(*flags):
        ran = lab("shape", "--offline", "--model=./qwen3", "--gpu=aws:8xh100", *flags)
        assert ran.returncode == 0 and "to launch" in ran.stdout, ran.stdout + ran.stderr

    plan(*RL, "--rl-algorithm-spec=later.toml")
    lab.env["YETO_PYTHON"] = str(lab.folder / "no-python")
    plan("--val-rows=4", "--early-stop=3")


def test_odd_config_values_do_not_crash_the_rules():
    rules = table.rules()
    keys = {*re.findall(r"model\.(\w+)", str(rules)), "text_config", "rope_scaling", "n_group"}
    odd = [None, True, 0, -1, 0.5, 1e308, 10**400, "", ",", "{x}", "a|b*c", "\0", "\ud800"]
    odd += [[], [[1]], {}, {"type": 1}]
    rng = random.Random(0)
    for _ in range(100):
        config = QWEN3 | {key: rng.choice(odd) for key in rng.sample(sorted(keys), 4)}
        facts = table.model_facts(json.dumps(config))
        for groups in {rule[0] for rule in rules}:
            error = table.broken_rule(groups, {"tensor_parallel": "2"}, facts)
            assert error is None or error[1]


def test_a_backends_refusal_blames_given_flags_and_its_hints_work():
    def choose(words, model):
        options = parse(
            ["--check", "--model=m", "--data=d", "--device=cuda", "--ranks=8", *RL, *words]
        )
        return choose_backend(options, BaseFolder(ROOT, "local", "m", None, MODELS[model], (), {}))

    followed = 0
    for case in range(400):
        rng = random.Random(case)
        model = rng.choice(list(MODELS))
        words = some_flags(rng, ANY_FLAGS + RL_FLAGS[:4] * 5)
        try:
            choose(words, model)
        except YetoError as error:
            given = {word.partition("=")[0]: word for word in words}
            assert set(re.findall(r"--[a-z-]+", error.what)) <= given.keys(), words
            removal, _, changes = error.hint.partition("use ")
            lines = [[*words, *change] for change in re.findall(r"(--\S+) (\w+)", changes)]
            if removal.startswith("remove --"):
                gone = re.findall(r"--[a-z-]+", removal)
                lines.append([word for flag, word in given.items() if flag not in gone])
            for line in lines:
                choose(line, model)
            followed += len(lines)
    assert followed > 100


QUICK_START = "--gpu aws:8xa100@us-east-1,aws:8xa100@us-west-2 --rollout-batch-size 16"
QUICK_START += " --n-samples-per-prompt 4 --total-steps 8"


@VARIANT
def test_the_quick_start_plans_at_real_size_with_each_backend(dry_run, models):  # noqa: F811
    for model, flags, backend in [
        ("qwen3", "", "miles"),
        ("qwen35", "", "native"),
        *(("qwen3", f"--rl-backend={name}", name) for name in ("native", "miles", "verl")),
        ("qwen35", "--rl-backend=verl", "verl"),
        ("qwen35", "--rl-backend=miles --tuning=full", "miles"),
    ]:
        launch = dry_run("launch", *RL, f"--model=./{model}", *f"{QUICK_START} {flags}".split())
        assert [one["rl"]["backend"] for one in check_trainers(launch, model)] == [backend] * 2
        plan = json.loads(launch.stdout)["rl"]["estimate"]
        falls_back = (model, flags) == ("qwen35", "")
        assert plan["backend"] == backend
        assert plan["layout_flags"] == ({"rl-backend": "native"} if falls_back else {})
        assert ("model_type qwen3_5" in launch.stdout) == falls_back
        assert plan["islands"][0]["engines"]["terms"]["weights"] > 16
