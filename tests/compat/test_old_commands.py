# SPDX-License-Identifier: Apache-2.0
"""What command lines of earlier releases would train under each recipe version.

The figures of a released version never change. Those of the latest one change only together with a
row of src/yeto/base/recipe_behaviors.def.
"""

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from shared.engine_envs import LOOPBACK_ONLY
from shared.releases import stored_files
from shared.runs.islands import islands  # noqa: F401
from shared.runs.shape_fixtures import CONFIG, answer

from yeto.learner.options import parse
from yeto.rl.algorithms import load_spec
from yeto.rl.rounds.ledger import samples_adaptively


class Plan(NamedTuple):
    rows: int
    examples_per_step: int  # With weights, of each island. With gradients, of all together.
    rate: float
    exchange: str


FOLDER = "--data topics"
MICRO_BATCH = "--data rows.jsonl --micro-batch-size 8 --packing off --local-steps 100"
PACKED = "--data rows.jsonl --micro-batch-size 8 --local-steps 100"
WEIGHTS = "--data rows.jsonl --exchange weights --grad-accum 2 --packing off --local-steps 100"
RL_QUICK_START = (
    "--training-mode rl --gpu local:1xcpu --data prompts.jsonl --reward-function regex:a "
    "--rollout-max-response-len 3 --total-steps 12"
)
TWO_ISLANDS = "--gpu 2*local:1xcpu"


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("old-commands")
    for name in ("model", "rows.jsonl"):
        (folder / name).symlink_to(stored_files("cdee151") / name)
    (folder / "prompts.jsonl").symlink_to(stored_files("f520d8c") / "prompts.jsonl")
    rows = (folder / "rows.jsonl").read_text().splitlines(keepends=True)
    more = (stored_files("cdee151") / "more.jsonl").read_text().splitlines(keepends=True)
    for name, lines in {
        "topics/strength_training.jsonl": rows[:6],
        "topics/nutrition.jsonl": rows[6:50],
        "topics/running.jsonl": rows[50:],
        "heldout/valid.jsonl": more[:8],
        "heldout/test.jsonl": more[8:16],
    }.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text("".join(lines))
    return folder


def yeto(inputs: Path, line: str) -> str:
    variables = {"YETO_HOME": str(inputs / "home")}
    prefix = LOOPBACK_ONLY if "--offline" in line else []
    done = subprocess.run(
        [*prefix, os.environ["YETO_BIN"], *line.split()],
        cwd=inputs,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def dry_run(inputs: Path, line: str) -> Any:
    return json.loads(yeto(inputs, f"launch --model model --dry-run {line}"))


def flag(report: Any, name: str) -> str | None:
    return report["flags"][name]["text"] if name in report["flags"] else None


def plan_of(report: Any) -> Plan:
    check = report["check"]
    (examples,) = re.findall(r"(\d+) (?:example|prompt)", check["training"])
    (rate,) = re.findall(r"learning rate ([\d.e-]+)", check["training"])
    exchange = "gradients" if flag(report, "exchange") == "gradients" else "weights"
    return Plan(check["trainable_rows"], int(examples), float(rate), exchange)


@pytest.mark.parametrize(
    ("line", "version", "plan"),
    [
        (FOLDER, 1, Plan(96, 48, 3e-4, "weights")),
        (FOLDER, 2, Plan(96, 2, 3e-4, "weights")),
        (FOLDER, 3, Plan(6, 1, 3e-4, "gradients")),
        (FOLDER, 4, Plan(96, 3, 2.9e-3, "gradients")),
        (MICRO_BATCH, 1, Plan(96, 32, 3e-4, "weights")),
        (MICRO_BATCH, 2, Plan(96, 8, 3e-4, "weights")),
        (MICRO_BATCH, 3, Plan(96, 3, 3e-4, "gradients")),
        (MICRO_BATCH, 4, Plan(96, 16, 4.4e-3, "gradients")),
        (PACKED, 2, Plan(96, 8, 3e-4, "weights")),
        (PACKED, 4, Plan(96, 16, 4.4e-3, "gradients")),
    ],
)
def test_sft_on_two_islands(inputs: Path, line: str, version: int, plan: Plan) -> None:
    assert plan_of(dry_run(inputs, f"{TWO_ISLANDS} {line} --recipe-version {version}")) == plan


@pytest.mark.parametrize(("version", "every"), [(4, 5), (5, "auto")])
def test_the_evaluation_interval(inputs: Path, version: int, every: int | str) -> None:
    report = dry_run(inputs, f"{TWO_ISLANDS} {FOLDER} --val-rows 4 --recipe-version {version}")
    assert report["flags"]["eval-every"]["value"] == every


@pytest.mark.parametrize(
    ("version", "rate", "settings"),
    [
        (1, 3e-4, ["0.9,0.999", "24", "auto"]),
        (2, 3e-4, ["0.9,0.999", "24", "auto"]),
        (3, 4.2e-4, ["0.3,0.999", "6", "q4"]),
        (4, 4.2e-4, ["0.3,0.999", "6", "q4"]),
    ],
)
def test_weight_exchange(inputs: Path, version: int, rate: float, settings: list[str]) -> None:
    report = dry_run(inputs, f"{TWO_ISLANDS} {WEIGHTS} --recipe-version {version}")
    assert plan_of(report) == Plan(96, 2, rate, "weights")
    assert [
        flag(report, name) for name in ("betas", "sync-interval-steps", "wire-dtype")
    ] == settings


@pytest.mark.parametrize(
    ("version", "rate", "warmup"), [(2, 3e-4, None), (3, 1e-5, "10"), (4, 1e-5, "10")]
)
def test_the_rl_quick_start_keeps_its_rate_or_warns(
    inputs: Path, version: int, rate: float, warmup: str | None
) -> None:
    report = dry_run(inputs, f"{RL_QUICK_START} --recipe-version {version}")
    assert plan_of(report) == Plan(48, 16, rate, "weights")
    assert flag(report, "warmup-steps") == warmup
    assert report["check"]["rl"]["max_policy_age"] == {2: 0, 3: 0, 4: 2}[version]
    assert any("too short to learn" in text for text in report["warnings"]) == (warmup is not None)


@pytest.mark.parametrize(
    ("version", "age", "limit_reward", "is_adaptive"),
    [(2, 0, 0.0, False), (3, 0, 0.0, False), (4, 2, None, True)],
)
def test_rl_keeps_its_policy_age_limit_reward_and_prompt_sampling(
    version: int, age: int, limit_reward: float | None, is_adaptive: bool
) -> None:
    line = f"--training-mode rl --model m --data d --check --recipe-version {version}"
    options = parse(line.split())
    spec = load_spec(options)
    assert options.rl_max_policy_age == age
    assert spec.uses_importance_weights == (age > 0)
    assert options.rl_limit_reward == limit_reward
    assert samples_adaptively(options, spec) == is_adaptive


def test_a_new_run_gives_each_device_of_unequal_islands_a_micro_batch(inputs: Path) -> None:
    report = dry_run(inputs, f"--gpu local:1xcpu,local:2xcpu[ranks=2] {MICRO_BATCH}")
    assert flag(report, "recipe-version") == "5"
    assert plan_of(report) == Plan(96, 24, 4.8e-3, "gradients")


def test_the_planner_counts_a_micro_batch_for_each_rented_device(inputs: Path) -> None:
    def worth_with_gradients(flags: str) -> float:
        job = f"--model model --gpu 2*nebius:1xh100@eu-north1 {MICRO_BATCH} {flags}"
        text = yeto(inputs, f"shape --offline {job}")
        (worth,) = re.findall(r"gradients(?:: effectively| would give) ([\d,.]+)", text)
        return float(worth.replace(",", ""))

    expected = worth_with_gradients("--global-batch-size 16")
    assert worth_with_gradients("") == pytest.approx(expected, rel=0.02)


@pytest.mark.parametrize("version", [2, 3, 4])
def test_a_held_out_folder_needs_no_train_split(inputs: Path, version: int) -> None:
    line = f"--gpu local:1xcpu --data rows.jsonl --val-data heldout --recipe-version {version}"
    assert dry_run(inputs, line)["check"]["heldout_rows"] == 16


@pytest.mark.parametrize(("version", "rows", "overlong"), [(4, 96, "drop"), (5, 100, "parts")])
def test_old_versions_drop_a_long_conversation(
    inputs: Path, version: int, rows: int, overlong: str
) -> None:
    turns = [{"role": role, "content": "so " * 300} for role in ["user", "assistant"] * 4]
    long_row = json.dumps({"messages": turns}) + "\n"
    (inputs / "long.jsonl").write_text((inputs / "rows.jsonl").read_text() + long_row)
    report = dry_run(inputs, f"--gpu local:1xcpu --data long.jsonl --recipe-version {version}")
    assert (report["check"]["trainable_rows"], flag(report, "overlong")) == (rows, overlong)


@pytest.mark.parametrize(("version", "value_bytes"), [(3, 2), (4, 4)])
def test_old_versions_keep_fp16_on_a_t4(tmp_path: Path, version: int, value_bytes: int) -> None:
    config = CONFIG | {"model_type": "gemma2", "num_hidden_layers": 2}
    (tmp_path / "config.json").write_text(json.dumps(config))
    flags = f"--model={tmp_path}", "--gpu=azure:1xt4", f"--recipe-version={version}"
    plan = answer(*flags, env=os.environ | {"YETO_HOME": str(tmp_path)})
    weights_gb = value_bytes * plan["model"]["parameters"] / 1e9
    assert plan["memory"]["terms"]["weights"] == pytest.approx(weights_gb)


@pytest.mark.slow(reason="trains a run for each version")
@pytest.mark.parametrize(("version", "rows", "batch"), [(3, 6, 1), (4, 96, 8)])
def test_a_resumed_run_keeps_its_rows_and_batch(
    inputs: Path, version: int, rows: int, batch: int
) -> None:
    name = f"version-{version}"
    job = f"{TWO_ISLANDS} {FOLDER} --val-data heldout --micro-batch-size 4"
    first = f"--recipe-version {version} --name {name} --local-steps 2"
    yeto(inputs, f"launch --model model {job} {first} --wait")
    resume = f"launch --resume-run {name} --local-steps 4 --output {name}"
    plan = Plan(rows, batch, {3: 3e-4, 4: 3.7e-3}[version], "gradients")
    assert plan_of(json.loads(yeto(inputs, f"{resume} --dry-run"))) == plan
    yeto(inputs, f"{resume} --wait")
    yeto(inputs, f"verify {name} --deep --data topics --data heldout")
    again = f"{job} --local-steps 4 --resume-from {name} --allow-weights-only"
    assert plan_of(dry_run(inputs, again)) == plan
    smaller_passes = again.replace("--micro-batch-size 4", "--micro-batch-size 2")
    assert plan_of(dry_run(inputs, smaller_passes)) == plan


@pytest.mark.parametrize(
    "batch",
    [
        "--micro-batch-size=2 --grad-accum=1",
        pytest.param("--micro-batch-size=8", marks=pytest.mark.slow(reason="a variant")),
    ],
)
def test_a_learner_resumes_a_launched_snapshot_with_the_typed_flags(islands, batch):  # noqa: F811
    job = "--model=./model", "--data=rows.jsonl", "--seq-len=128", *islands.backend, *batch.split()
    job += "--schedule=constant", "--warmup=0"
    islands("launch", "--gpu=local:1xcpu", "--name=first", *job, "--local-steps=2", "--wait")
    snapshot = max(islands.home.glob("runs/first/islands/0/snapshots/step-*"))
    weights = []
    for name, start in (("resumed", [f"--resume-from={snapshot}"]), ("whole", [])):
        done = islands("learner", *job, *start, "--local-steps=4", f"--out-dir={name}")
        assert done.returncode == 0, done.stderr
        weights.append((islands.folder / name / "adapter/adapter_model.safetensors").read_bytes())
    assert weights[0] == weights[1]
    other = islands(
        "learner",
        *job,
        "--grad-accum=3",
        f"--resume-from={snapshot}",
        "--out-dir=o",
        "--local-steps=4",
    )
    assert "E_CONFLICT" in other.stderr


@pytest.mark.slow(reason="trains a run for each version")
@pytest.mark.parametrize(("version", "steps"), [(4, None), (5, "50")])
def test_a_config_saves_versions_only_if_its_parent_would(inputs, version, steps):
    (inputs / "trl.yaml").write_text("model_name_or_path: ./model\nuse_peft: true\nsave_steps: 50")
    name = f"saving-{version}"
    job = "--config trl.yaml --data rows.jsonl --gpu local:1xcpu --max-steps 2"
    yeto(inputs, f"launch {job} --recipe-version {version} --name {name} --output {name} --wait")
    report = dry_run(inputs, f"{job} --resume-from {name} --allow-weights-only")
    assert (flag(report, "recipe-version"), flag(report, "save-steps")) == (str(version), steps)
