# SPDX-License-Identifier: Apache-2.0
"""Automatic values are decided once: the check reports them, and a resume keeps them."""

import json

import pytest
from safetensors.numpy import load_file
from shared.combinations import variant
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.models.family_fixtures import make_published
from shared.training.scripted_island import handlers

from yeto.learner.cli import main, run_check
from yeto.learner.options import parse

assert handlers  # a fixture


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("automatic")
    rows = [talk(f"Say {i}.", "very " * (i % 7) + "well") for i in range(80)]
    data, model = write_rows(folder / "rows.jsonl", rows), make_model(folder / "model")
    return [f"--model={model}", f"--data={data}", f"--cache-dir={folder}/cache", "--val-rows=12"]


def resolved(inputs, flags):
    return json.loads(run_check(parse([*inputs, "--check", *flags])))["resolved"]


def train(inputs, out, flags):
    """The delivered weights, and the steps after which they were evaluated."""
    assert main([*inputs, f"--out-dir={out}", *flags]) == 0
    lines = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    evaluated = [line.get("at_step") for line in lines if line.get("event") == "eval"]
    return (out / "adapter/adapter_model.safetensors").read_bytes(), evaluated


def newest_flags(out):
    return json.loads(max(out.glob("snapshots/step-*/MANIFEST.json")).read_text())["flags"]


def test_the_check_reports_a_value_for_each_automatic_flag(inputs):
    assert resolved(inputs, ["--epochs=auto"]) == {
        "batch-examples": "2",
        "epochs": "2",
        "inner-lr": "0.0026",
        "weight-decay": "0",
        "eval-every": "33.823529411765",  # 23 of 68 steps.
        "seq-len": "2048",
        "overlong": "drop",
        "lora-targets": "all-linear",
        "lora-expert-r": "0",
    }


@pytest.mark.parametrize(
    "flags", ["--epochs=auto", variant("--epochs=1 --seats=2 --lr-scale=1.4 --batch-tokens=300")]
)
def test_the_reported_values_train_as_the_automatic_run_did(inputs, tmp_path, flags):
    given = dict(word[2:].split("=") for word in flags.split())
    values = given | resolved(inputs, flags.split())
    assert "auto" not in values.values()
    typed = [f"--{name}={value}" for name, value in values.items() if value is not None]
    assert train(inputs, tmp_path / "typed", typed) == train(inputs, tmp_path, flags.split())


def test_a_resume_takes_the_values_of_its_snapshot(inputs, tmp_path, capsys):
    train(inputs, tmp_path, ["--max-steps=2", "--grad-accum=5", "--lr=0.0125"])
    train(inputs, tmp_path, ["--max-steps=4"])
    flags = newest_flags(tmp_path)
    assert (flags["local_steps"], flags["batch_examples"], flags["inner_lr"]) == (4, 5, 0.0125)
    assert main([*inputs, f"--out-dir={tmp_path}", "--max-steps=6", "--grad-accum=3"]) == 64
    assert "--batch-examples: 5 → 3" in capsys.readouterr().err


def test_a_mixture_of_experts_reports_its_targets_and_the_experts_rank(inputs, tmp_path):
    line = [f"--model={make_published(tmp_path, 'qwen3_moe')}", *inputs[1:], "--max-steps=2"]
    found = resolved(line, [])
    assert (found["lora-targets"], found["lora-expert-r"]) == ("attention", "2")
    typed = ["--lora-targets=attention", "--lora-expert-r=2"]
    assert train(line, tmp_path / "typed", typed) == train(line, tmp_path / "auto", [])


@pytest.mark.parametrize("form", ["peft", "axolotl-mlp"])
def test_reported_values_keep_the_experts_that_peft_selects(inputs, tmp_path, form):
    model = make_published(tmp_path, "qwen3_moe")
    line = [f"--model={model}", *inputs[1:], "--max-steps=1", f"--lora-expert-r={form}"]
    targets = resolved(line, []).get("lora-targets", "auto")
    train(line, tmp_path / "out", [f"--lora-targets={targets}"])
    trained = load_file(tmp_path / "out/adapter/adapter_model.safetensors")
    assert any(".experts." in name for name in trained)
