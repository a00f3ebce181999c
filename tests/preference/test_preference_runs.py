# SPDX-License-Identifier: Apache-2.0
"""DPO and KTO from the command line: the data commands, and launched fleets that lose an island."""

import json
import math
import os
import signal

import pytest
from shared.paths import ROOT
from shared.runs.islands import RunOf, islands

from yeto.learner.reporting.metrics import read_metrics

__all__ = ["islands"]  # a fixture
EXAMPLE = ROOT / "examples/preference"
WORSE_THAN_BASE = 12  # The exit code.


def write_pairs(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def train_with_a_kill(islands, *flags, end=("SUCCEEDED", 0)):
    """The run, and its held-out metrics before and after."""
    done = islands("launch", "--name=run", "--output=out", *flags)
    assert done.returncode == 0, done.stdout + done.stderr
    run = RunOf(islands, "run", islands.folder / "out")
    run.wait_for_step(2)
    os.kill(run.until(lambda: run.island(1)["pid"], "a process"), signal.SIGKILL)
    run.expect_end(*end)
    lines = read_metrics(run.folder / "islands/0/metrics.jsonl")
    before, *_, after = (one["metrics"] | one for one in lines if one.get("event") == "eval")
    print(islands("status", "run").stdout, before, after)
    return run, before, after


def test_check_and_preview_show_both_sides(islands):
    rows = [{"question": "q", "chosen": "yes", "rejected": other} for other in ("no", "yes", None)]
    data = write_pairs(islands.folder / "pairs.jsonl", rows)
    flags = "--training-mode=dpo", f"--model={islands.model}", f"--data={data}"
    said = islands("data", "check", *flags, "--max-dropped=50").stdout
    assert "pairs.jsonl:2: the chosen and the rejected answer are the same" in said
    assert "pairs.jsonl:3: `rejected` is missing" in said and "1 of 3 rows" in said
    chosen, rejected = islands("data", "preview", *flags).stdout.split("pairs.jsonl:1 (rejected)")
    assert "pairs.jsonl:1 (chosen)" in chosen and "⟦yes" in chosen and "⟦no" in rejected


def test_a_config_of_trl_is_read_or_answered_with_hints(islands):
    def launch(text):
        (islands.folder / "trl.yaml").write_text(text)
        return islands(
            "launch", f"--config={EXAMPLE}/dpo.yaml", "--config=trl.yaml", "--print-config"
        )

    assert "1.0,0.2" in launch("loss_type: [sigmoid, sft]\nloss_weights: [1.0, 0.2]").stdout
    assert "--loss-type sigmoid,sft" in launch("rpo_alpha: 1").stderr


@pytest.mark.slow(reason="two launches with PyTorch")
@pytest.mark.parametrize(("mode", "exchange"), [("dpo", "weights"), ("kto", "gradients")])
def test_a_fleet_continues_from_an_sft_adapter(islands, mode, exchange):
    islands.use_torch()
    common = f"--model={islands.model}", "--lr=0.003"
    sft = "--name=sft --gpu=local:1xcpu --local-steps=8 --output=sft".split()
    assert islands("launch", *common, *sft, f"--data={islands.rows}").returncode == 0
    RunOf(islands, "sft", islands.folder / "sft").expect_end("SUCCEEDED")
    rows = [{"question": f"say {i}", "chosen": "yes", "rejected": "never"} for i in range(200)]
    data = write_pairs(islands.folder / "pairs.jsonl", rows)
    flags = f"--training-mode={mode} --exchange={exchange} --data={data} --val-rows=8 --epochs=1"
    flags += " --global-batch-size=4 --seq-len=256"
    flags += " --gpu=2*local:1xcpu --branch-from=./sft --eval-every=25% --eval-worker"
    run, before, after = train_with_a_kill(islands, *common, *flags.split())
    assert before["loss"] == pytest.approx(math.log(2) if mode == "dpo" else 0.5)
    assert after["accuracy"] == 1 and after["margin"] > 0.1
    status = run.status()
    assert status["heldout_metrics_before"] == pytest.approx(before["metrics"])
    assert (latest := status["heldout_metrics_latest"]) == after["metrics"]
    assert status["headline"] == {name: latest[name] for name in ("accuracy", "margin")}
    assert not status["problems"]
    # Another reference, in the worker or after the kill, would have made another file.
    assert len(list(run.folder.glob("islands/*/reference/*"))) == 2
    assert "--eval-worker has exited" not in islands("logs", "run").stdout
    assert islands("export", "run", "--version=best", "--out=best").returncode == 0
    assert islands("merge", "--adapter=out", "--out=merged").returncode == 0


@pytest.mark.release(reason="trains SmolLM2-135M for minutes")
@pytest.mark.parametrize("swapped", [False, True])
def test_the_example_learns_and_swapped_labels_unlearn(islands, swapped, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE.parents[1])
    from scripts import demo_model

    islands.use_torch()
    (islands.folder / "examples").symlink_to(EXAMPLE.parent)
    flags = [f"--config={EXAMPLE}/dpo.yaml", f"--model={demo_model.fetch()}"]
    if swapped:
        rows = map(json.loads, (EXAMPLE / "pairs.jsonl").read_text().splitlines())
        rows = (row | {"chosen": row["rejected"], "rejected": row["chosen"]} for row in rows)
        flags.append(f"--data={write_pairs(islands.folder / 'swapped.jsonl', rows)}")
    end = ("FAILED", WORSE_THAN_BASE) if swapped else ("SUCCEEDED", 0)
    _, before, after = train_with_a_kill(islands, *flags, end=end)
    sign = -1 if swapped else 1
    assert before["accuracy"] == 0.5
    assert sign * (after["accuracy"] - 0.5) >= 0.2 and sign * after["margin"] > 0
