# SPDX-License-Identifier: Apache-2.0
"""What a real run reports about its scores, and the defaults that it gets."""

import json

import pytest
from shared.rl.rl_runs import lab, numpy_rl  # noqa: F401

from yeto.report.records import read_metrics

JUDGE = """
def right(sample):
    if sample.columns.get("data_source") == "broken":
        raise ValueError("no answer")
    with open(sample.columns["log"], "a") as file:
        print(sample.policy_version, sample.prompt, sample.response_ids, file=file)
    return sample.response_ids[0] / 1000
"""


@pytest.mark.slow(reason="a whole run; test_rl_scores.py has the quick cases")
def test_status_and_summary_show_what_a_score_consists_of(numpy_rl):  # noqa: F811
    folder = numpy_rl.lab.folder
    (folder / "judge.py").write_text(JUDGE)
    log = folder / "held.log"
    rows = [{"prompt": name, "data_source": name, "log": str(log)} for name in ("fine", "broken")]
    (folder / "held.jsonl").write_text("\n".join(map(json.dumps, rows)))
    run = numpy_rl.start(
        "job", "--model", numpy_rl.lab.model, "--data=prompts.jsonl", "--total-steps=2",
        "--reward-function=judge:right", "--reward-function=rewards:always",
        "--rollout-max-response-len=4", "--val-data=held.jsonl", "--rl-eval-temperature=0",
        "--rl-eval-samples=3", "--rollout-stop=</a>",
    )  # fmt: skip
    run.expect_end("SUCCEEDED")
    assert [line["lr"] for line in run.rounds()] == pytest.approx([1e-6, 2e-6])
    assert len(set(log.read_text().splitlines())) == 2  # One greedy response per evaluation.
    status = json.loads(numpy_rl.lab("status", "job", "-o", "json").stdout)["rl"]
    assert status["sources"]["prompts.jsonl"]["responses"] == 32
    summary = json.loads((run.output / "summary.json").read_text())
    for score in (status["heldout_latest"], summary["heldout_before"], summary["heldout_after"]):
        assert (score["responses"], score["failed"], score["pass_at_k"]) == (3, 3, 0)
        assert score["sources"]["fine"]["functions"]["always"]["pass_at_k"] == 1
    text = numpy_rl.lab("status", "job").stdout
    assert "(pass@3 0.000 by right; 3 responses dropped)" in text and "3 of 6 scored" in text
    assert "50% of the responses failed" in text and "were cut off" in text
    assert numpy_rl.lab("dashboard", "export", "job", "--out", "page.html").returncode == 0
    assert "In the held-out evaluation, 50%" in (folder / "page.html").read_text()


def test_a_thinking_model_gets_longer_responses(numpy_rl):  # noqa: F811
    def is_raised(*flags):
        line = "shape --offline --training-mode=rl --gpu=aws:8xh100 -o json".split()
        done = numpy_rl.lab(*line, *flags)
        assert done.returncode == 0, done.stdout + done.stderr
        return "8192: the model reasons" in done.stdout

    assert is_raised("--model=qwen3-8b")
    assert not is_raised("--model=qwen35-9b-base")
    for flag in ("--template-arg=enable_thinking=false", "--max-completion-length=9"):
        assert not is_raised("--model=qwen3-8b", flag)
    model = numpy_rl.lab.model
    (model / "chat_template.jinja").write_text("{{ messages[0].content }}<think>")
    config = json.loads((model / "config.json").read_text())
    for context in (4096, 32768):
        (model / "config.json").write_text(
            json.dumps(config | {"max_position_embeddings": context})
        )
        assert is_raised(f"--model={model}") == (context > 8192)


@pytest.mark.slow(reason="tests/compat resumes such runs by name")
def test_a_cut_of_an_earlier_release_keeps_its_defaults(numpy_rl):  # noqa: F811
    job = [f"--model={numpy_rl.lab.model}", "--data=prompts.jsonl", "--rollout-max-response-len=4"]
    job += ["--reward-function=rewards:low_ids"]
    learner = ["learner", *job, "--training-mode=rl", "--out-dir=alone", "--rollout-batch-size=4"]
    earlier = "--upgraded=recipe=2", "--lr=3e-4"
    for flags in (["--rl-rounds=1", *earlier], ["--rl-rounds=2"]):
        done = numpy_rl.lab(*learner, *flags)
        assert done.returncode == 0, done.stdout + done.stderr
    lines = read_metrics(numpy_rl.lab.folder / "alone/metrics.jsonl")
    assert [line["lr"] for line in lines if "rl" in line] == [3e-4] * 2
    old = numpy_rl.start("old", *job, "--total-steps=2", *earlier, "--rl-cut-every=1")
    old.expect_end("SUCCEEDED")
    cut = min(old.folder.glob("islands/0/snapshots/step-*"))
    new = numpy_rl.start("new", *job, "--total-steps=2", "--resume-from", cut)
    new.expect_end("SUCCEEDED")
    recipe = json.loads((new.output / "yeto_manifest.json").read_text())["recipe"]
    assert (recipe["inner_lr"], recipe["warmup_steps"]) == (3e-4, None)
