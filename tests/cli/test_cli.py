# SPDX-License-Identifier: Apache-2.0
"""Goal: the command line. Help texts, refusals with positions, every verb in every state of a run.

Method: the real executable ($YETO_BIN) against stand-ins for syncer and learner (cli_fakes.py).
"""

import json
import os
import re
import signal
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml
from shared.dashboard_checks import content_of
from shared.paths import ROOT
from shared.runs.cli_fakes import Run, Yeto, is_alive, until
from shared.runs.fake_runs import LAUNCH, yeto

assert yeto  # fixtures

STATUS_KEYS = [
    "schema", "name", "run_id", "state", "phase", "exit", "global_step", "total_steps", "loss",
    "tokens_per_s", "usd_per_h", "spent_usd", "checked_at", "age_s", "islands", "warnings",
    "progress", "eta_s", "error", "artifact", "trained_step", "delivered_step", "delivered_best",
    "problems", "last_step_age_s", "heldout_loss_before", "heldout_loss_latest",
    "heldout_metric", "heldout_score", "verdict", "finished_early",
]  # fmt: skip
ISLAND_KEYS = [
    "id", "state", "name", "attempt", "offer",
    "pid", "version_lag", "participation", "tokens", "heartbeat_age_s", "slow", "restarts",
    "failure", "queue",
    "tokens_per_s", "interval_steps",
]  # fmt: skip


# --- help


def test_help_shows_the_main_flags_a_group_or_all(yeto: Yeto) -> None:
    shown = [yeto("launch", "--help", *topic) for topic in ([], ["sync"], ["all"])]
    assert all(done.returncode == 0 and done.stderr == "" for done in shown)
    assert [("--lora-r" in done.stdout, "--quorum" in done.stdout) for done in shown] == [
        (True, False), (False, True), (True, True),
    ]  # fmt: skip


def test_bare_yeto_is_help(yeto: Yeto) -> None:
    # C-2
    assert yeto().stdout == yeto("--help").stdout
    first = yeto().stdout.split("\n\n")[2].splitlines()
    everyday = "everyday launch status compare logs stop-run down eval chat generate serve merge"
    assert [line.split()[0] for line in first] == everyday.split()
    assert yeto("--version").stdout.startswith("yeto ")


def test_the_overview_lists_a_group_of_commands_once(yeto: Yeto) -> None:
    lines = "".join(re.findall(r"commands:\n((?:  .*\n)+)", yeto().stdout)).splitlines()
    names = [line[:18].strip() for line in lines]
    assert len(set(names)) == len(names) and not [name for name in names if " " in name]
    assert {"data", "dashboard", "rl", "rl-ssh", "diffusion"} < set(names)


def test_a_program_named_after_a_verb_is_that_verb(yeto: Yeto) -> None:
    link = yeto.folder / "yeto-syncer"
    link.symlink_to(yeto.program)
    other = Yeto(str(link), yeto.folder)
    assert other("--help").stdout == yeto("syncer", "--help").stdout


# --- refusals of the line


def test_a_missing_verb_shows_the_corrected_line(yeto: Yeto) -> None:
    # C-2
    done = yeto("--model", "m", "--gpu", "local:1xcpu")
    assert done.returncode == 64
    assert "yeto launch --model m --gpu local:1xcpu" in done.stderr


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["lanuch"], "did you mean yeto launch"),
        (["diffusion"], "yeto diffusion needs a subcommand"),
        (["status", "--wach"], "--watch"),
        (["down"], "needs the name of a run"),
        (["down", "a", "b"], 'unexpected argument "b"'),
        (["cancel", "demo"], "yeto stop-run NAME"),
        (["launch", "--help", "lroa"], "use one of run, model, data"),
        (["launch", "run.yaml"], "yeto launch --config run.yaml"),
        (["launch", "--model=model", "--data=rows.jsonl"], "--gpu local:1xcpu"),
        (["shape", "--model=m", "--load-in-4bit", "--tuning=full"], "was given as --load-in-4bit"),
        (["logs", "x", "--stream", "all", "--stream", "all"], "--stream is given twice"),
        (["stop-run", "x", "--mode", "fin"], "did you mean finish"),
        (["status", "--watch", "-o", "json"], "--watch and -o json exclude each other"),
    ],
)
def test_refused_lines(yeto: Yeto, words: list[str], expected: str) -> None:
    done = yeto(*words)
    assert done.returncode == 64
    assert expected in done.stderr + done.stdout


@pytest.mark.parametrize(
    ("flags", "code", "shown"),
    [
        (["--gpu", "local:8cpu"], "E_GPU_SYNTAX", "  --gpu local:8cpu\n               ^\n"),
        (
            ["--gpu", "local:1xcpu, awz:1xcpu"],
            "E_CLOUD_UNKNOWN",
            "  --gpu local:1xcpu, awz:1xcpu\n                     ^^^\n",
        ),
        (["--gpu", "local:2x1xl4"], "E_NOT_IN_BUILD", "  --gpu local:2x1xl4\n              ^\n"),
        (["--gpu", "local:0xcpu"], "E_GPU_COUNT", "  --gpu local:0xcpu\n              ^\n"),
        (["--seq-len", "zwölf"], "E_TYPE", "  --seq-len zwölf\n            ^^^^^\n"),
        (["--lora-r", "0"], "E_RANGE", "[1,4096]"),
        (["--total-step", "3"], "E_FLAG_UNKNOWN", "did you mean --total-steps"),
        (["--quorum", "3"], "E_RANGE", "--gpu names 2 islands"),
        (["--cluster-prefix", "a/b"], "E_TYPE", "up to 64 letters"),
        (["--output", "hf://x"], "E_CONFIG", "model repository name is invalid"),
        (
            ["--output", "out", "--hf-public"],
            "E_CONFLICT",
            "only to an --output on the Hub",
        ),
        (["--output", "."], "E_DELIVERY", "not empty"),
        (["--val-data", "none.jsonl"], "E_DATA", "does not exist"),
        (["--model", "./none"], "E_MODEL", "the folder does not exist"),
    ],
)
def test_refused_launch_flags(yeto: Yeto, flags: list[str], code: str, shown: str) -> None:
    line = [word for word in LAUNCH]
    if flags[0] in line:
        at = line.index(flags[0])
        del line[at : at + 2]
    done = yeto(*line, *flags)
    assert done.returncode in (64, 65, 2)
    assert f"error[{code}]" in done.stderr, done.stderr
    assert shown in done.stderr, done.stderr
    assert not yeto.home.exists(), "a refused launch creates nothing"


@pytest.mark.parametrize("command", ["launch", "shape", "data check"])
def test_a_folder_does_not_replace_a_short_name(yeto: Yeto, command: str) -> None:
    (yeto.folder / "smollm2-135m").mkdir()
    (yeto.folder / "rows.jsonl").write_text('{"text": "a"}')
    more = [] if command == "data check" else ["--gpu=local:1xcpu"]
    done = yeto(*command.split(), "--model=smollm2-135m", "--data=rows.jsonl", *more)
    assert done.returncode != 0 and "pass ./smollm2-135m for the folder" in done.stderr


def test_all_refusals_come_together(yeto: Yeto) -> None:
    done = yeto(
        "launch", "--gpu", "local:0xcpu", "--model", "./none", "--data", "none.jsonl",
        "--lora-r", "x", "--standby-head",
    )  # fmt: skip
    assert done.returncode == 64
    for code in ("E_GPU_COUNT", "E_MODEL", "E_DATA", "E_TYPE", "E_FLAG_UNKNOWN"):
        assert f"error[{code}]" in done.stderr


def test_refusals_as_json(yeto: Yeto) -> None:
    # C-5
    done = yeto(*LAUNCH[:1], "--gpu=local:8cpu", "--model=model", "--data=rows.jsonl", "-o", "json")
    assert done.returncode == 64
    value = json.loads(done.stdout)
    assert value["schema"] == "yeto.error/1"
    (error,) = value["errors"]
    assert error["code"] == "E_GPU_SYNTAX"
    assert error["where"] == {
        "source": "argv", "flag": "--gpu", "value": "local:8cpu", "offset": 7, "length": 1,
    }  # fmt: skip


def test_data_that_cannot_be_read(yeto: Yeto) -> None:
    line = [*LAUNCH[:-1], "none.jsonl"]
    done = yeto(*line)
    assert done.returncode == 65
    assert "  --data none.jsonl\n         ^^^^^^^^^^\n" in done.stderr


def test_a_refusal_of_the_learner_is_shown_as_it_is(yeto: Yeto) -> None:
    (yeto.folder / "refused.jsonl").write_text("{}\n")
    done = yeto(*LAUNCH[:-1], "refused.jsonl")
    assert done.returncode == 65
    assert "error[E_DATA]: no row has a target\n  where: refused.jsonl:1\n" in done.stderr
    assert not yeto.home.exists()


def test_a_python_without_yeto(yeto: Yeto) -> None:
    (yeto.folder / "broken.jsonl").write_text("{}\n")
    done = yeto(*LAUNCH[:-1], "broken.jsonl")
    assert done.returncode == 11
    assert "No module named yeto" in done.stderr and "YETO_PYTHON" in done.stderr
    done = yeto(*LAUNCH, env={"YETO_PYTHON": "/no/such/python"})
    assert done.returncode == 11 and "/no/such/python" in done.stderr


# --- launch


def test_dry_run_creates_nothing_and_forwards_every_flag(yeto: Yeto) -> None:
    # C-1, C-6
    (yeto.folder / "template.jinja").write_text("x")
    learner = {
        "val-data": "rows.jsonl", "max-rows": "9", "max-dropped": "7",
        "chat-template": "template.jinja", "train-on": "last", "assistant-mask-mode": "spans",
        "overlong": "right", "lora-r": "8",
        "lora-alpha": "16", "lora-dropout": "0.1", "lora-targets": "q_proj,v_proj", "seq-len": "64",
        "micro-batch-size": "2", "grad-accum": "3", "inner-lr": "1e-3", "weight-decay": "0.1",
        "betas": "0.8,0.9", "clip": "0.5", "warmup": "4", "dtype": "fp32", "device": "cpu",
        "optimizer": "sgd", "schedule": "wsd", "min-lr-ratio": "0.2", "decay-share": "30",
        "snapshot-every": "60", "snapshot-keep": "3", "preempt-grace": "9",
        "snapshot-store": "s3://bucket/prefix", "cache-store": "s3://bucket/tokens",
        "kernel-backend": "native",
        "seed": "5", "nan-policy": "stop", "epochs": "2", "tokens": "3k", "local-steps": "7",
        "eval-rows": "11", "eval-every": "50", "keep-best": "0",
        "sample-prompt": "--really?", "log-every": "2", "fragments": "4", "ranks": "3",
        "shard": "ddp",
        "matrix-merge": "avg", "streams": "2", "max-alone": "60",
    }  # fmt: skip
    syncer = {
        "total-steps": "12", "sync-interval-steps": "1", "pipeline": "1", "quorum": "all",
        "start-quorum": "1", "start-timeout": "5", "round-timeout": "70", "min-round-ms": "3",
        "grace-ms": "10", "lease-ms": "3000",
        "outer": "nesterov", "outer-lr": "0.6", "outer-momentum": "0.8",
        "weights": "equal",
        "wire-dtype": "bf16", "merge-alpha": "0.5", "delta-reference": "blended",
        "durability": "interval", "checkpoint-every": "9", "final-timeout": "40",
    }  # fmt: skip
    flags = [f"--{name}={value}" for name, value in {**learner, **syncer}.items()]
    done = yeto(*LAUNCH, *flags, "--lockstep", "--output", "out", "--dry-run")
    assert done.returncode == 0, done.stderr
    assert not yeto.home.exists() and not (yeto.folder / "out").exists()
    plan = json.loads(done.stdout)
    assert plan["limits"] == {"total-steps": 12, "epochs": 2, "tokens": 3000, "local-steps": 7}
    assert plan["output"] == str(yeto.folder / "out")
    assert plan["flags"]["seed"] == {"value": 5, "text": "5", "origin": "argv"}
    assert plan["secrets"] == ["security/run.token", "security/seat-0.key", "security/seat-1.key"]
    for name, value in syncer.items():
        assert f"--{name}={value}" in plan["syncer"]["argv"]
    assert "--lockstep" in plan["syncer"]["argv"]
    # The learner's own parser understands its line, and gets what was given.
    from yeto.learner import options

    for seat, island in enumerate(plan["islands"]):
        argv = island["argv"]
        assert argv[:3] == [str(yeto.python), "-m", "yeto.learner"]
        got = options.parse(argv[3:])
        assert (got.seat, got.seats, got.threads, got.tokens) == (seat, 2, 1, 3000)
        assert got.sample_prompt == "--really?" and got.betas == (0.8, 0.9)
        assert got.recipe["data"] == [str(yeto.folder / "rows.jsonl")]
        for name in learner:
            assert any(word.startswith(f"--{name}=") for word in argv), name
        assert "OMP_NUM_THREADS=1" in island["env"]


def test_the_config_file_of_the_guide_is_the_run_that_its_flags_are(yeto: Yeto) -> None:
    text = (
        (ROOT / "docs/guide/config.md").read_text().split("```yaml run.yaml\n")[1].split("```")[0]
    )
    (yeto.folder / "run.yaml").write_text(text)
    printed = yeto("launch", "--config=run.yaml", "--print-config").stdout
    (yeto.folder / "printed.yaml").write_text(printed)
    line = "--gpu=2*local:1xcpu --model=HuggingFaceTB/SmolLM2-135M-Instruct --data=rows.jsonl"
    lines = [f"{line} --lora-r=8 --rslora --epochs=2", "--config=run.yaml", "--config=printed.yaml"]
    plans = [json.loads(yeto("launch", *one.split(), "--dry-run").stdout) for one in lines]
    assert plans[0]["islands"] == plans[1]["islands"] == plans[2]["islands"]
    assert plans[1]["flags"]["lora-r"]["origin"] == "config"

    schema = json.loads(yeto("launch", "--schema").stdout)
    with_defaults = printed.replace("# Defaults:", "").replace("# ", "")
    for good in (text, with_defaults, "data: {data: a, lora_r: 3}"):
        jsonschema.validate(yaml.safe_load(good), schema)
    for bad in ("lora_r: 0", "group: {tuning: half}", "lora-rr: 8"):
        assert not jsonschema.Draft202012Validator(schema).is_valid(yaml.safe_load(bad))
        (yeto.folder / "bad.yaml").write_text(bad)
        done = yeto("launch", "--config=bad.yaml", "--json")
        (error,) = json.loads(done.stdout)["errors"]
        where = error["where"]
        assert (done.returncode, where["file"], where["line"]) == (65, "bad.yaml", 1)
    assert yeto("launch", "--config=nowhere.yaml").returncode == 66


def test_a_file_with_the_names_of_trl_is_the_same_run(yeto: Yeto) -> None:
    keys = {
        "learning_rate": 0.002, "num_train_epochs": 2.0, "max_steps": -1, "warmup_ratio": 0.1,
        "load_in_4bit": True, "target_modules": ["q_proj", "v_proj"], "name": "demo",
        "lr_scheduler_type": "constant_with_warmup", "gradient_checkpointing": True,
    }  # fmt: skip
    jsonschema.validate(keys, json.loads(yeto("launch", "--schema").stdout))
    (yeto.folder / "trl.json").write_text(json.dumps(keys))
    line = "--inner-lr=0.002 --epochs=2 --warmup=10 --base-quantization=nf4 --cluster-prefix=demo "
    line += "--lora-targets=q_proj,v_proj --schedule=constant --gradient-checkpointing=on"
    ours, theirs = (
        json.loads(yeto(*LAUNCH, *one.split(), "--dry-run").stdout)
        for one in (line, "--config=trl.json")
    )
    assert ours["islands"] == theirs["islands"]


def test_a_flag_without_effect_is_accepted_with_a_warning(yeto: Yeto) -> None:
    flags = ["--tuning=full", "--lora-r=8", "--uplink=100"]
    warning = "--lora-r has no effect with --tuning full"
    warnings = json.loads(yeto(*LAUNCH, *flags, "--dry-run").stdout)["warnings"]
    assert warning in warnings and any(w.startswith("--uplink has no effect") for w in warnings)
    started = yeto(*LAUNCH, *flags)
    assert started.returncode == 0 and warning in started.stdout
    shape = ["shape", "--gpu=ssh:1xl4@box", "--model=model", "--weights-gb=0.1", "--offline"]
    assert warning in json.loads(yeto(*shape, *flags, "--json").stdout)["warnings"]


def test_a_shell_gets_the_words_at_its_cursor(yeto: Yeto) -> None:
    typed = {"COMP_LINE": "yeto lau --dora", "COMP_POINT": "8"}
    assert yeto("_complete", "yeto", "lau", "yeto", env=typed).stdout == "launch\n"


def data_words(plan: dict[str, Any], flag: str = "data") -> list[str]:
    argv = plan["islands"][1]["argv"]
    return [word.removeprefix(f"--{flag}=") for word in argv if word.startswith(f"--{flag}=")]


def test_islands_get_every_source_as_a_place_of_its_own(yeto: Yeto) -> None:
    """Relative places are those of the user; options, patterns and URLs stay what they are."""
    for name in ("d/a.jsonl.gz", "d/b.jsonl.gz", "c#1.parquet"):
        (yeto.folder / name).parent.mkdir(exist_ok=True)
        (yeto.folder / name).touch()
    given = ["d#weight=1", "./d/*.gz#weight=2,format=text", "c%231.parquet#weight=3"]
    flags = [word for one in [*given, "s3://b/rows/#weight=0.5"] for word in ("--data", one)]
    line = [*LAUNCH[:-2], *flags, "--val-data", "rows.jsonl", "--val-data=d", "--cache-dir=c"]
    done = yeto(*line, "--dry-run")
    assert done.returncode == 0, done.stderr
    plan = json.loads(done.stdout)
    here = str(yeto.folder)
    assert data_words(plan) == [
        f"{here}/d#weight=1", f"{here}/d/*.gz#weight=2,format=text",
        f"{here}/c%231.parquet#weight=3", "s3://b/rows/#weight=0.5",
    ]  # fmt: skip
    assert plan["flags"]["data"]["value"] == data_words(plan)
    assert data_words(plan, "val-data") == [f"{here}/rows.jsonl", f"{here}/d"]
    assert data_words(plan, "cache-dir") == [f"{here}/c"]


@pytest.mark.parametrize(
    ("word", "code", "shown"),
    [
        ("none/", "E_DATA", "none/, which does not exist"),
        ("*.gz", "E_DATA", "no file matches the pattern"),
        ("model", "E_DATA", "no data files were found"),
        ("rows.xlsx", "E_CONFIG", "the file type (.xlsx) is not supported"),
        ("rows.jsonl#wieght=1", "E_USAGE", "unknown source option wieght"),
        ("rows.jsonl#weight=1", "E_CONFLICT", "some sources have a weight"),
        ("file://a/b", "E_CONFIG", "needs an absolute path"),
    ],
)
def test_a_source_that_cannot_be_is_marked(yeto: Yeto, word: str, code: str, shown: str) -> None:
    (yeto.folder / "rows.xlsx").touch()
    done = yeto(*LAUNCH, "--data", word)
    assert done.returncode in (64, 65)
    assert f"error[{code}]: --data: " in done.stderr and shown in done.stderr, done.stderr
    marked = "rows.jsonl" if code == "E_CONFLICT" else word
    assert f"  --data {marked}\n         {'^' * len(marked)}\n" in done.stderr
    assert not yeto.home.exists()


def test_a_template_argument_that_is_none_is_marked(yeto: Yeto) -> None:
    done = yeto(*LAUNCH, "--template-arg", "a=1", "--template-arg", "thinking")
    assert done.returncode == 64
    assert "  --template-arg thinking\n                 ^^^^^^^^\n" in done.stderr


def test_a_data_set_of_the_hub_is_pinned(yeto: Yeto) -> None:
    """Islands read the commit that the check has read, also when they are started again."""
    commit = "c0ffee" * 6 + "c0ff"
    flags = [*LAUNCH, "--data", "org/set@main#split=dev", "--dry-run"]
    plan = json.loads(yeto(*flags, env={"COMMIT": commit}).stdout)
    rows = str(yeto.folder / "rows.jsonl")
    assert data_words(plan) == [rows, f"org/set@{commit}#split=dev"]
    flags = [*LAUNCH, "--data", "org/set", "--data-revision=v1", "--dry-run"]
    plan = json.loads(yeto(*flags, env={"COMMIT": commit}).stdout)
    assert data_words(plan) == [rows, "org/set"] and data_words(plan, "data-revision") == [commit]


def test_every_flag_of_the_learner_stands_on_launch(yeto: Yeto) -> None:
    from yeto.learner import options

    known = {"--" + flag.name.replace("_", "-") for flag in options.FLAGS}
    wiring = {
        "--check", "--syncer", "--run-id", "--seat", "--seats", "--token-file", "--tls-cert",
        "--tls-key", "--tls-ca", "--insecure", "--device-text", "--run-dir", "--out-dir",
        "--threads", "--resume-from", "--allow-weights-only", "--rl-rounds", "--rollout-device",
        "--rollout-remote", "--trainer-remote", "--rl-trainer-seat", "--trainer-shape",
        "--teacher-shape",
        "--code-host", "--accept-inputs", "--sample-rows", "--only-data",
    }  # fmt: skip
    heads = re.findall(r"^  ((?:-[\w-]+, )*--[\w-]+)", yeto("launch", "--help", "all").stdout, re.M)
    on_launch = {name for head in heads for name in head.split(", ")}
    hidden = {"--repaired-digest", "--upgraded"}
    assert not hidden & on_launch
    assert known - wiring - hidden <= on_launch | {
        name.replace("--no-", "--") for name in on_launch
    }
    assert wiring <= known


def test_leased_rows_end_with_the_epochs(yeto: Yeto) -> None:
    def syncer_argv(*flags: str) -> list[str]:
        return json.loads(yeto(*LAUNCH, *flags, "--dry-run").stdout)["syncer"]["argv"]

    assert {"--data-leases", "--data-epochs=2"} <= set(syncer_argv("--epochs=2"))
    assert "--data-epochs=1" in syncer_argv(), "the rule of the missing limit"
    assert "--data-leases" in syncer_argv("--lockstep", "--data-sharding=lease")
    for flags in (["--data-sharding=static"], ["--lockstep"], ["--tokens=3k"]):
        line = syncer_argv(*flags)
        assert not any(word.startswith("--data-epochs") for word in line)
        assert ("--data-leases" in line) == (flags == ["--tokens=3k"])


def test_defaults_of_the_table_are_the_learners(yeto: Yeto) -> None:
    """A flag that the user leaves out has one default, told by two programs."""
    from dataclasses import asdict

    from yeto.learner import options

    plan = json.loads(yeto(*LAUNCH, "--dry-run").stdout)
    got = asdict(options.parse(plan["islands"][0]["argv"][3:]))
    plain = asdict(options.parse(["--model", "m", "--data", "d", "--out-dir", "o"]))
    wiring = {
        "model", "recipe", "syncer", "run_id", "seat", "seats", "token_file", "run_dir", "out_dir",
        "threads",
    }  # fmt: skip
    differing = {key for key in plain if plain[key] != got[key]} - wiring
    assert differing == {"epochs", "exchange"}, "only what the launch chooses may differ"
    assert got["epochs"] == 1 and plan["flags"]["epochs"]["origin"] == "rule"


def test_a_short_run_lowers_the_sync_interval_and_says_so(yeto: Yeto) -> None:
    plan = json.loads(yeto(*LAUNCH, "--exchange=weights", "--local-steps=8", "--dry-run").stdout)
    assert "--sync-interval-steps=2" in plan["syncer"]["argv"]
    assert plan["flags"]["sync-interval-steps"]["origin"] == "rule"
    assert any("--sync-interval-steps 6 -> 2" in warning for warning in plan["warnings"])


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", (1, 0.9, 24)),
        ("--exchange=weights", (2, 0.3, 6)),
        ("--exchange=weights --lr=1e-3", (1, 0.9, 6)),
        ("--exchange=weights --tuning=full", (2, 0.3, 24)),
        ("--sync-interval-steps=9 --betas=0.8,0.9 --lr-scale=1", (1, 0.8, 9)),
    ],
)
def test_weight_exchange_tunes_only_what_the_user_left_open(yeto, flags, expected):
    from yeto.learner.options import parse

    line = "launch", "--gpu=4*local:1xcpu", *LAUNCH[3:], "--local-steps=999", *flags.split()
    plan = json.loads(yeto(*line, "--dry-run").stdout)
    options = parse(plan["islands"][0]["argv"][3:])
    interval = int(plan["flags"]["sync-interval-steps"]["text"])
    assert (options.lr_scale or 1, options.betas[0], interval) == pytest.approx(expected)


def test_launch_writes_the_folder_and_returns(yeto: Yeto) -> None:
    done = yeto(*LAUNCH, "--cluster-prefix", "one", "--output", "out", "-y")
    assert done.returncode == 0, done.stderr
    for verb in ("yeto status one", "yeto logs one", "yeto stop-run one", "yeto down one"):
        assert verb in done.stdout
    assert "no training length was given, so the run uses --epochs 1" in done.stdout
    assert "1 rows have no trained tokens and are skipped: rows.jsonl:2" in done.stdout
    status = yeto.status("one")
    assert (status["state"], status["exit"]) == ("PENDING", None)
    folder = (yeto.runs / "one").resolve()
    assert folder.name == f"one.{status['run_id'][-6:].lower()}"
    security = folder / "security"
    assert stat.S_IMODE(security.stat().st_mode) == 0o700
    secrets = [path.read_text().strip() for path in security.iterdir()]
    assert len(secrets) == 3
    for path in security.iterdir():
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    # The processes come up; none has a secret in its line, and no file outside security/ holds one.
    state = until(
        lambda: (
            (value := json.loads((folder / "state.json").read_text()))["syncer"]["pid"]
            and all(island["pid"] for island in value["islands"])
            and value
        ),
        "three processes",
    )
    pids = [state["syncer"]["pid"], *(island["pid"] for island in state["islands"])]
    for pid in pids:
        line = Path(f"/proc/{pid}/cmdline").read_text()
        environment = Path(f"/proc/{pid}/environ").read_text()
        assert not any(secret in line or secret in environment for secret in secrets)
    assert yeto("down", "one").returncode == 0
    assert not any(is_alive(pid) for pid in pids)
    for path in folder.rglob("*"):
        if path.is_file() and path.parent != security:
            assert not any(secret.encode() in path.read_bytes() for secret in secrets), path


def test_launch_as_json(yeto: Yeto) -> None:
    done = yeto(*LAUNCH, "-o", "json")
    value = json.loads(done.stdout)
    assert value["schema"] == "yeto.launch/1" and value["name"] == "yeto" and value["islands"] == 2
    assert value["check"]["rows"] == 3
    assert any("no training length" in warning for warning in value["warnings"])


def test_a_busy_name_is_refused_until_it_is_free(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    before = run.state()["seq"]
    done = yeto(*LAUNCH, "--cluster-prefix", "demo")
    assert done.returncode == 73
    assert "  --cluster-prefix demo\n                   ^^^^\n" in done.stderr
    for part in (run.run_id, "RUNNING TRAINING", "ago", "yeto down demo", "--name OTHER"):
        assert part in done.stderr
    assert run.state()["seq"] == before
    run.put("end", "0")
    run.reach("SUCCEEDED")
    until(lambda: not (yeto.runs / "claims" / "demo").exists(), "the name is released")
    assert yeto(*LAUNCH, "--cluster-prefix", "demo", "--dry-run").returncode == 0


def test_a_stale_claim_does_not_hold_the_name(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    run.put("end", "0")
    run.reach("SUCCEEDED")
    run.controller.wait()
    run.write_claim()  # as if the controller had died between its last state and the release
    done = yeto(*LAUNCH, "--cluster-prefix", "demo")
    assert done.returncode == 0, done.stderr
    assert yeto.status("demo")["run_id"] != run.run_id
    assert yeto.status(run.folder.name)["state"] == "SUCCEEDED"


# --- every verb in every state


def make_run(yeto: Yeto, state: str) -> Run:
    if state == "PENDING":
        return Run(yeto, hold=True).reach("PENDING", "PROVISIONING")
    if state == "FAILED":
        return Run(yeto, fail=65).reach("FAILED")
    run = Run(yeto).reach("RUNNING", "TRAINING")
    if state == "SUCCEEDED":
        run.put("end", "0")
        run.reach(state)
    elif state == "STOPPED":
        assert yeto("stop-run", "demo").returncode == 0
        run.reach(state)
    elif state == "DOWN":
        assert yeto("down", "demo").returncode == 0
        run.reach(state)
    elif state == "CONTROL_LOST":
        run.lose_controller()
    return run


LIVE = {"PENDING", "RUNNING", "CONTROL_LOST"}
EXITS = {"SUCCEEDED": 0, "STOPPED": 0, "FAILED": 65}


@pytest.mark.parametrize(
    "state", ["PENDING", "RUNNING", "CONTROL_LOST", "SUCCEEDED", "STOPPED", "FAILED", "DOWN"]
)
def test_every_verb_in_every_state(yeto: Yeto, state: str) -> None:
    run = make_run(yeto, state)
    status = yeto.status("demo")
    assert list(status) == STATUS_KEYS and status["schema"] == "yeto.status/1"
    assert [list(island) for island in status["islands"]] == [ISLAND_KEYS] * 2
    assert status["state"] == ("RUNNING" if state == "CONTROL_LOST" else state)
    assert status["exit"] == EXITS.get(state)
    if state == "CONTROL_LOST":
        assert status["phase"] == "CONTROL_LOST"
        assert "to resume the run: yeto launch --resume-run demo" in yeto("status", "demo").stdout
    if state not in LIVE:
        assert status["phase"] is None and status["tokens_per_s"] is None
        assert all(island["pid"] is None for island in status["islands"])
    assert "demo" in yeto("status").stdout and yeto("status", "demo").returncode == 0
    listed = json.loads(yeto("status", "--json").stdout)
    assert [one["name"] for one in listed] == ["demo"]

    logs = yeto("logs", "demo")
    assert logs.returncode == 0
    assert "syncer | syncer says hello" in logs.stdout and "controller | " in logs.stdout

    run.put("busy", "")  # Otherwise the run may be over before stop-run looks again.
    stop = yeto("stop-run", "demo", "--timeout", "30")
    (run.folder / "busy").unlink()
    assert stop.returncode == 0, stop.stderr
    assert ("is stopping" if state in LIVE else f"is already over: {state}") in stop.stdout
    for _ in range(2):
        down = yeto("down", "demo")
        assert down.returncode == 0, down.stderr
    assert run.folder.is_dir(), "the folder is kept"
    assert not any(is_alive(pid) for pid in run.pids())
    after = yeto.status("demo")["state"]
    # A run that was stopping may have reached its own end before `down` came.
    assert after in ({"DOWN", "STOPPED"} if state in LIVE else {state})
    assert not (yeto.runs / "claims" / "demo").exists()


def test_stop_run_says_when_the_run_has_ended_meanwhile(yeto: Yeto) -> None:
    run = make_run(yeto, "RUNNING")
    run.controller.send_signal(signal.SIGSTOP)
    stop = yeto.start("stop-run", "demo")
    until((run.folder / "STOP").exists, "the request")
    stop.send_signal(signal.SIGSTOP)
    run.controller.send_signal(signal.SIGCONT)
    run.reach("STOPPED")
    stop.send_signal(signal.SIGCONT)
    assert stop.communicate(timeout=60)[0] == "run demo is over: STOPPED\n"


@pytest.mark.parametrize("verb", ["status", "logs", "stop-run", "down"])
def test_an_unknown_run(yeto: Yeto, verb: str) -> None:
    done = yeto(verb, "nobody")
    assert done.returncode == 66
    assert 'there is no run "nobody"' in done.stderr and str(yeto.runs) in done.stderr
    assert not yeto.home.exists()


def test_no_runs_says_where_it_looked(yeto: Yeto) -> None:
    # FB-13
    assert yeto("status").stdout == f"no runs in {yeto.runs}\n"
    assert json.loads(yeto("status", "-o", "json").stdout) == []
    elsewhere = yeto("status", env={"YETO_RUNS_DIR": str(yeto.folder / "other")})
    assert elsewhere.stdout == f"no runs in {yeto.folder / 'other'}\n"


# --- status and logs in detail


def test_status_shows_what_syncer_and_learners_say(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    status = yeto.status("demo")
    assert status["loss"] == 2.5 and status["tokens_per_s"] == 200.0
    assert status["global_step"] > 0 and status["total_steps"] is None
    for island in status["islands"]:
        assert island["state"] == "RUNNING" and is_alive(island["pid"])
        assert island["participation"] == 1.0 and island["version_lag"] == 0
        assert island["heartbeat_age_s"] >= 0.1 and island["tokens"] > 0
    run.put("end", "0")
    run.reach("SUCCEEDED")
    watch = yeto("status", "demo", "--watch", "0.1")
    assert watch.returncode == 0 and "SUCCEEDED" in watch.stdout
    assert f"artifact: {run.output}" in watch.stdout


def test_logs_are_chosen_by_island_stream_and_tail(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    only = yeto("logs", "demo", "--island", "1").stdout
    assert only == "island 1 a0 | island 1 says hello\n"
    assert yeto("logs", "demo", "--stream", "syncer").stdout == "syncer | syncer says hello\n"
    assert yeto("logs", "demo", "--island", "0", "--tail", "0").stdout == ""
    (run.folder / "logs" / "syncer.log").write_text("a\nb\nc\nno end")
    tail = yeto("logs", "demo", "--stream", "syncer", "--tail", "2").stdout
    assert tail == "syncer | c\nsyncer | no end\n"
    assert yeto("logs", "demo", "--island", "7").returncode == 64
    assert yeto("logs", "demo", "--island", "0", "--stream", "syncer").returncode == 64


def test_ctrl_c_in_logs_only_detaches(yeto: Yeto) -> None:
    # C-10
    run = Run(yeto).reach("RUNNING", "TRAINING")
    follow = yeto.start("logs", "demo", "-f")
    assert follow.stdout is not None
    for line in follow.stdout:
        if "syncer says hello" in line:
            break
    follow.send_signal(signal.SIGINT)
    rest = follow.stdout.read()
    assert follow.wait(timeout=60) == 0 and "detached" in rest
    assert yeto.status("demo")["phase"] == "TRAINING"
    assert all(is_alive(pid) for pid in run.pids())


def test_logs_follow_new_attempts_until_the_run_is_over(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    follow = yeto.start("logs", "demo", "--island", "1", "-f")
    assert follow.stdout is not None
    assert follow.stdout.readline() == "island 1 a0 | island 1 says hello\n"
    os.kill(run.state()["islands"][1]["pid"], signal.SIGKILL)
    logged = (line for line in follow.stdout if " | " in line)  # not the notice of the restart
    assert next(logged) == "island 1 a1 | island 1 says hello\n"
    run.reach("RUNNING", "TRAINING").put("end", "0")
    rest = follow.stdout.read()
    assert follow.wait(timeout=60) == 0 and "the run is over: SUCCEEDED" in rest


# --- recovery through the command line


def test_a_stopped_run_is_delivered(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    done = yeto("stop-run", "demo", "-o", "json")
    assert json.loads(done.stdout)["schema"] == "yeto.stop-run/1"
    run.reach("STOPPED")
    assert (run.output / "adapter_model.safetensors").read_text() == "weights"
    summary = json.loads((run.output / "summary.json").read_text())
    assert summary["run_id"] == run.run_id and len(summary["islands"]) == 2
    assert summary["heldout_loss_before"] is None


def test_the_curves_of_a_run_are_drawn_again(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    run.put("end", "0")
    run.reach("SUCCEEDED")
    env = {"YETO_PYTHON": sys.executable, "PYTHONPATH": str(ROOT / "python")}
    done = yeto("plot", "demo", "--out", "plots", env=env)
    assert done.returncode == 0, done.stderr
    (shown,) = content_of((yeto.folder / "plots" / "loss.html").read_text())["runs"]
    assert [island["series"]["values"]["loss"] for island in shown["islands"]] == [[2.5], [2.5]]
    assert yeto("plot", "nobody", env=env).returncode == 66


def test_what_is_delivered_is_signed(yeto: Yeto) -> None:
    key = yeto.folder / "run.key"
    refused = yeto(*LAUNCH, "--signing-key", str(key))
    assert refused.returncode == 66 and "openssl genpkey" in refused.stderr
    subprocess.run(["openssl", "genpkey", "-algorithm", "ed25519", "-out", key], check=True)
    flags = {"signing-key": str(key)}
    for name, signed in (("one", True), ("two", False)):
        run = Run(yeto, name, flags=flags).reach("RUNNING", "TRAINING")
        signed or key.unlink()
        yeto("stop-run", name)
        run.reach("STOPPED")
        assert (run.output / "yeto_manifest.sig").exists() == signed
    log = (run.folder / "logs/controller.log").read_text()
    assert "is not signed" in log and "run.key: file does not exist" in log


def test_a_new_controller_takes_a_lost_run_over(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    pids = [run.state()["syncer"]["pid"], *(island["pid"] for island in run.state()["islands"])]
    run.lose_controller()
    assert yeto.status("demo")["phase"] == "CONTROL_LOST"
    assert all(is_alive(pid) for pid in pids), "islands go on without a controller"
    second = yeto.start("_controller", str(run.folder))
    until(lambda: yeto.status("demo")["phase"] == "TRAINING", "the run has a controller again")
    state = run.state()
    assert [state["syncer"]["pid"], *(island["pid"] for island in state["islands"])] == pids
    run.put("end", "0")
    second.communicate(timeout=60)
    assert second.returncode == 0
    assert yeto.status("demo")["state"] == "SUCCEEDED"


# --- runs that go on after their end


def forget_signals(run: Run) -> None:
    """Those by which the stand-ins tell each other about the end."""
    for name in ("end", "final", "up.0", "up.1"):
        (run.folder / name).unlink()


def test_a_stopped_run_goes_on_in_its_folder(yeto: Yeto) -> None:
    run = make_run(yeto, "STOPPED")
    forget_signals(run)
    dry = yeto("launch", "--resume-run", "demo", "--tokens", "3k", "--dry-run")
    plan = json.loads(dry.stdout)
    assert plan["limits"]["tokens"] == 3000 and "--resume" in plan["syncer"]["argv"]
    assert yeto.status("demo")["state"] == "STOPPED"
    done = yeto("launch", "--resume-run", "demo", "--tokens", "3k", "-o", "json")
    assert done.returncode == 0, done.stderr
    answer = json.loads(done.stdout)
    assert (answer["run_id"], answer["folder"]) == (run.run_id, str(run.folder))
    assert answer["limits"]["tokens"] == 3000
    run.reach("RUNNING", "TRAINING")
    assert [island["attempt"] for island in run.state()["islands"]] == [1, 1]
    again = yeto("launch", "--resume-run", "demo")
    assert again.returncode == 73 and "run demo is not over" in again.stderr
    run.put("end", "0")
    run.reach("SUCCEEDED")
    until(lambda: not (yeto.runs / "claims" / "demo").exists(), "the name is released")
    assert (run.output / "yeto_manifest.json").exists()
    assert (run.folder / "artifacts.1" / "yeto_manifest.json").exists()


def test_a_failed_run_goes_on_once_its_cause_is_gone(yeto: Yeto) -> None:
    run = make_run(yeto, "FAILED")
    run.controller.wait()
    (run.folder / "fail").unlink()
    done = yeto("launch", "--resume-run", "demo")
    assert done.returncode == 0, done.stderr
    run.reach("RUNNING", "TRAINING")
    run.put("end", "0")
    run.reach("SUCCEEDED")
    assert (run.output / "yeto_manifest.json").exists()


def test_a_run_whose_controller_is_gone_gets_another(yeto: Yeto) -> None:
    run = make_run(yeto, "CONTROL_LOST")
    pids = [island["pid"] for island in run.state()["islands"]]
    refused = yeto("launch", "--resume-run", "demo", "--tokens", "3k")
    assert refused.returncode == 64 and "is not over" in refused.stderr
    done = yeto("launch", "--resume-run", "demo")
    assert done.returncode == 0, done.stderr
    until(lambda: yeto.status("demo")["phase"] == "TRAINING", "the run has a controller again")
    assert [island["pid"] for island in run.state()["islands"]] == pids, "nothing was restarted"


@pytest.mark.parametrize(
    ("words", "code", "shown"),
    [
        ([], 64, "set a higher limit"),
        (["--lora-r", "8"], 64, "--lora-r and --resume-run exclude each other"),
        (["--tokens", "x"], 64, "E_TYPE"),
        (["--tokens", "5", "--output", "."], 2, "not empty"),
    ],
)
def test_what_a_finished_run_refuses(yeto: Yeto, words: list[str], code: int, shown: str) -> None:
    run = make_run(yeto, "SUCCEEDED")
    run.controller.wait()
    done = yeto("launch", "--resume-run", "demo", *words)
    assert (done.returncode, shown in done.stderr) == (code, True), done.stderr
    assert yeto.status("demo")["state"] == "SUCCEEDED"
    assert not (run.folder / "resumed.json").exists()


def test_a_run_that_is_not_there_cannot_go_on(yeto: Yeto) -> None:
    done = yeto("launch", "--resume-run", "nobody")
    assert done.returncode == 66 and 'there is no run "nobody"' in done.stderr


def test_down_ends_processes_whose_controller_and_journal_are_damaged(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    state = run.state()
    pids = [state["syncer"]["pid"], *(island["pid"] for island in state["islands"])]
    run.lose_controller()
    (run.folder / "journal.jsonl").write_text("damage\n" * 3)
    done = yeto("down", "demo")
    assert done.returncode == 0, done.stderr
    assert not any(is_alive(pid) for pid in pids)


def test_down_only_ends_one_island_and_force_all_the_rest(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    first, second = (island["pid"] for island in run.state()["islands"])
    assert yeto("down", "demo", "--only=2").returncode == 66
    done = yeto("down", "demo", "--only=1")
    assert done.returncode == 0, done.stderr
    assert is_alive(first) and not is_alive(second)
    assert run.state()["islands"][1]["state"] == "ABANDONED"
    assert "cannot continue without" in yeto("down", "demo", "--only=0").stderr
    assert yeto("down", "demo", "--force").returncode == 0 and not is_alive(first)
    assert "stop_all" not in (run.folder / "journal.jsonl").read_text(), "nobody was asked"


def test_down_kills_what_does_not_listen(yeto: Yeto) -> None:
    run = Run(yeto).reach("RUNNING", "TRAINING")
    pids = [island["pid"] for island in run.state()["islands"]]
    os.kill(pids[0], signal.SIGSTOP)
    done = yeto("down", "demo")
    assert done.returncode == 0, done.stderr
    assert not any(is_alive(pid) for pid in pids)
    assert yeto.status("demo")["state"] == "DOWN"
