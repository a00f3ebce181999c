# SPDX-License-Identifier: Apache-2.0
"""The options, records and launch check of an RL run."""

import json
import shutil
import sys
from dataclasses import replace

import pytest
from shared.rl.rl_prompt_fixtures import write_jsonl

from yeto import _core
from yeto.errors import YetoError
from yeto.learner.manifest import trained_by
from yeto.learner.options import FLAGS, parse
from yeto.learner.snapshots.recipe import contract, recipe
from yeto.rl.check import check

RL = ("--training-mode", "rl")
FACTS = dict.fromkeys(("base", "tokenizer", "data", "targets", "mixture"), "a")


def options_of(*flags):
    return parse(["--model=m", "--data=d", "--out-dir=o", *flags])


@pytest.fixture
def checked(llama_folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    write_jsonl(tmp_path / "p.jsonl", [{"prompt": f"{n} + 1 =", "answer": n} for n in range(10)])
    line = [*RL, "--check", f"--model={llama_folder}", "--data=p.jsonl", "--device=cpu"]
    line += ["--rollout-max-response-len=4", "--rollout-batch-size=4"]
    return lambda *flags: check(parse([*line, *flags]))


def test_defaults_follow_from_mode_and_placement():
    plain = options_of(*RL, "--rollout-max-prompt-len=20")
    assert (plain.rl_placement, plain.rl_max_policy_age) == ("colocated", 2)
    assert (plain.inner_lr, plain.schedule, plain.warmup) == (1e-5, "constant", 0)
    assert (plain.seq_len, plain.overlong) == (532, "error")
    for flag, name in (("gpus=1", "partitioned"), ("fleet=local:1xcpu", "decoupled")):
        apart = options_of(*RL, f"--rl-rollout-{flag}")
        assert (apart.rl_placement, apart.rl_max_policy_age) == (name, 2)
    assert options_of(*RL, "--rl-rollout-gpus=1", "--rl-max-policy-age=0").rl_max_policy_age == 0
    assert options_of(*RL, "--tuning=full").inner_lr == 1e-6


def test_only_the_default_rate_of_a_new_run_has_a_warmup():
    assert options_of(*RL).warmup_steps == 10
    for flag in ("--lr=1e-5", "--warmup=0", "--warmup-steps=0"):
        assert not options_of(*RL, flag).warmup_steps


def test_a_run_that_is_mostly_warmup_gets_a_warning(checked):
    for flags, count in (("--rl-rounds=19", 1), ("--rl-rounds=20", 0), ("--lr=3e-4", 0)):
        warnings = checked("--reward-function=regex:1", flags)["warnings"]
        assert sum("too short to learn" in text for text in warnings) == count


def test_a_short_limit_for_reasoning_gets_a_warning(checked, tmp_path):
    for end, count in (("<think>", 1), ("<think></think>", 0)):
        write_jsonl(tmp_path / "p.jsonl", [{"prompt": f"{n} + 1 = {end}"} for n in range(4)])
        warnings = checked("--reward-function=regex:1")["warnings"]
        assert sum("may reason" in one for one in warnings) == count


@pytest.mark.parametrize(
    ("flags", "rounds"),
    [("", 5), ("--epochs=2", 9), ("--rl-rounds=40", 40), ("--rl-rounds=40 --epochs=0.5", 3)],
)
def test_the_lower_limit_gives_the_rounds(flags, rounds):
    assert options_of(*RL, *flags.split()).rl_round_count(prompts=70) == rounds


def test_sft_records_no_rl_flag_and_cannot_resume_rl_or_the_reverse():
    sft, rl = options_of(), options_of(*RL)
    names = {flag.name for flag in FLAGS if flag.is_rl}
    assert not names & {*trained_by(sft), *recipe(sft, FACTS)}
    assert {"training_mode", "rl_algorithm"} <= set(trained_by(rl)) & set(recipe(rl, FACTS))
    assert contract(sft, FACTS)["loss"] == "cross_entropy" != contract(rl, FACTS)["loss"]
    texts = [json.dumps(recipe(one, FACTS)) for one in (sft, replace(sft, training_mode="rl"))]
    for before, now in (texts, texts[::-1]):
        (change,) = _core.recipe_changes(before, now)
        assert "a run keeps its training mode" in change


def test_the_report_has_rounds_algorithm_and_the_engines_command(checked, tmp_path):
    found = checked("--reward-function=math", "--val-rows=2", f"--rl-store={tmp_path}/store")
    assert (found["schema"], found["trainable_rows"], found["heldout_rows"]) == (
        "yeto.check/1",
        8,
        2,
    )
    rl = found["rl"]
    assert (rl["placement"], rl["engine"], rl["rounds"]) == ("colocated", "hf", 2)
    assert any(line.startswith("engine command: ") for line in rl["plan"])
    assert not any(path.is_file() for path in (tmp_path / "store").rglob("*"))
    on_gpus = checked("--reward-function=math", "--rollout-device=cuda", "--rollout-remote")
    assert on_gpus["rl"]["engine"] == "sglang"


def test_a_resumed_run_is_checked_with_its_packed_code(checked, tmp_path, capsys):
    (tmp_path / "judge").mkdir()
    (tmp_path / "judge/__init__.py").write_text("print('hello')\ndef score(sample): return 1.0\n")
    (tmp_path / "judge/key.pem").write_text("private")
    found = checked("--reward-function=judge:score", "--out-dir=run")
    assert "key.pem is not copied" in found["warnings"][0]
    packed = [path.name for path in (tmp_path / "run/code").rglob("*")]
    assert packed == ["judge", "__init__.py"]
    shutil.rmtree(tmp_path / "judge")
    again = checked("--reward-function=judge:score", "--run-dir=run")
    assert again["cache"] == found["cache"]
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--n-samples-per-prompt=1", "compares the responses to a prompt"),
        ("--rl-mini-batches=33", "more than the 32 samples"),
        ("--seq-len=64", "--seq-len 64 is less than"),
        ("--overlong=right", "never cuts a prompt"),
        ("--tuning=full --rl-release-format=adapter", "exclude each other"),
        ("--rollout-max-prompt-len=1", "10 of 10 prompts cannot be used"),
        ("--rl-store=s3://", "--rl-store cannot be used"),
        ("--rl-checkpoint-store=ftp://a/b", "--rl-checkpoint-store cannot be used"),
        ("--rl-loss-function=absent:loss", "absent cannot be imported"),
        ("--rollout-python=/absent/python", "/absent/python"),
    ],
)
def test_what_cannot_work_is_refused_with_what_to_do(checked, flags, reason):
    with pytest.raises(YetoError) as refusal:
        checked("--reward-function=regex:1", *flags.split())
    assert reason in refusal.value.text() and refusal.value.hint


def test_a_run_without_a_reward_is_refused(checked):
    with pytest.raises(YetoError, match="RL needs a reward"):
        checked()


def test_the_report_warns_of_a_rounded_adapter(checked):
    found = checked("--reward-function=math", "--dora", "--dtype=bf16", "--rl-max-policy-age=0")
    assert "merged into 16-bit weights" in "".join(found["warnings"])
    assert "importance_sampling=on" in "".join(found["rl"]["plan"])


@pytest.mark.parametrize(
    ("flags", "age", "correction"),
    [
        ("", 2, "on"),
        ("--tuning=full", 2, "on"),
        ("--rl-algorithm=ppo", 2, "on"),
        ("--rl-algorithm-spec=clip.toml", 2, "on"),
        ("--rl-algorithm-spec=off.toml", 0, "off"),
        ("--rl-algorithm-spec=off.toml --rl-max-policy-age=2", 2, "off"),
        ("--rl-algorithm-spec=off.toml --rl-rollout-fleet=local:1xcpu", 2, "off"),
        ("--rl-sync-mode=strict", 0, "on"),
        ("--deterministic", 0, "on"),
    ],
)
def test_the_automatic_policy_age(checked, tmp_path, flags, age, correction):
    (tmp_path / "clip.toml").write_text("clip_high = 0.28")
    (tmp_path / "off.toml").write_text('importance_sampling = "off"')
    found = checked("--reward-function=regex:1", *flags.split())["rl"]
    plan = "".join(found["plan"])
    assert found["max_policy_age"] == age and f"policy age {age}" in plan
    assert f"importance_sampling={correction}" in plan
