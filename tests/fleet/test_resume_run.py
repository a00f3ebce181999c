# SPDX-License-Identifier: Apache-2.0
"""Goal: a run that has ended goes on as if it had not.

Method: the real syncer and learners on a tiny model (test_islands.py). What was trained is read
from the islands' metrics, what counted from the syncer's status and tape.
"""

import json
import re

import pytest
import yaml
from shared.combinations import VARIANT, variant
from shared.runs.islands import Islands, RunOf, islands
from shared.runs.resuming import ENDLESS, steps_of, succeed

assert islands  # a fixture


def expect_one_history(run: RunOf, steps: int) -> None:
    """Both islands made each step once, and the run counted each of their tokens once."""
    tokens = 0.0
    for seat in (0, 1):
        rows = steps_of(run, seat)
        assert [row["step"] for row in rows] == list(range(1, steps + 1)), f"island {seat}"
        tokens += rows[-1]["tokens"]
    assert run.json("status.json")["run_tokens"] == tokens
    run.expect_honest_books()
    assert run.digest(0) == run.digest(1)


def test_a_stopped_run_goes_on_further_than_it_was_to(islands: Islands) -> None:
    run = islands.launch("more", 2, *ENDLESS, exchange="weights")
    run.wait_for_step(3)
    assert islands("stop-run", "more", "--timeout", "60").returncode == 0
    assert run.wait_for_end()["state"] == "STOPPED"
    first = run.json("status.json")
    weights = (run.output / "adapter_model.safetensors").read_bytes()
    made = max(len(steps_of(run, seat)) for seat in (0, 1))

    low = islands("launch", "--resume-run", "more", "--local-steps", str(made))
    assert low.returncode == 64 and f"has already reached {made}" in low.stderr
    further = ("launch", "--resume-run", "more", "--local-steps", str(made + 6))
    rows = islands.rows.read_text()
    islands.rows.write_text(rows.replace("number 7,", "number 8,"))
    changed = islands(*further)
    assert changed.returncode == 64 and "has changed since the run started" in changed.stderr
    islands.rows.write_text(rows)
    done = islands(*further)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"after {first['global_step']} merges and {first['run_tokens']} tokens" in done.stdout
    assert run.wait_for_end()["state"] == "SUCCEEDED", run.json("state.json")
    expect_one_history(run, made + 6)
    last = run.json("status.json")
    assert (last["run_id"], last["term"]) == (first["run_id"], first["term"] + 1)
    assert last["global_step"] > first["global_step"]
    # The new result stands where the first one was; that one is kept with the run.
    assert (run.output / "adapter_model.safetensors").read_bytes() != weights
    assert (run.folder / "artifacts.1" / "adapter_model.safetensors").read_bytes() == weights


def test_a_run_with_removed_flags_keeps_its_fragments_and_codecs(islands: Islands) -> None:
    removed = {"fragment-pattern": "strided", "push-dtype": "q4", "bcast-dtype": "bf16"}
    kept = [f"--upgraded={name}={text}" for name, text in removed.items()]
    run = islands.launch("old", 2, "--local-steps=8", "--log-every=1", *kept, exchange="weights")
    run.expect_end("SUCCEEDED")
    record = run.json("run.json")  # It gets the form that 0.7.0 wrote.
    del record["flags"]["upgraded"]
    for name, text in (removed | {"grace-tau": "4"}).items():
        record["flags"][name] = {"value": text, "text": text, "origin": "argv"}
    (run.folder / "run.json").write_text(json.dumps(record | {"format": 4}))

    succeed(islands, "launch", "--resume-run=old", "--local-steps=16")
    run.expect_end("SUCCEEDED")
    expect_one_history(run, 16)
    assert run.json("syncer/MANIFEST.json")["codecs"] == {"push": "q4", "broadcast": "bf16"}


def test_the_plan_of_a_resume_says_how_far_the_rate_rises(islands: Islands) -> None:
    run = islands.launch("short", 1, "--local-steps=20", "--log-every=1")
    run.expect_end("SUCCEEDED")
    said = succeed(islands, "launch", "--resume-run=short", "--local-steps=40")
    run.expect_end("SUCCEEDED")
    rates = [row["lr"] for row in steps_of(run, 0)]
    peak = max(rates)
    announced = re.search(r"rises at once from about (\d+) % to (\d+) %", said).groups()
    for percent, rate in zip(announced, rates[19:21], strict=True):
        assert int(percent) / 100 == pytest.approx(rate / peak, abs=0.03)


@pytest.mark.parametrize("count", [1, variant(2)])
def test_the_printed_config_of_a_run_repeats_its_training(islands: Islands, count: int) -> None:
    first = islands.launch("first", count)
    first.expect_end("SUCCEEDED")
    printed = succeed(islands, "launch", "--resume-run=first", "--print-config")
    keys = yaml.safe_load(printed)
    assert {"inner-lr", "batch-examples", "epochs"} <= set(keys)
    assert "recipe-version" not in printed and "output" not in keys
    (islands.folder / "again.yaml").write_text(printed)
    said = succeed(islands, "launch", "--config=again.yaml", "--name=again", "--output=again")
    assert "no effect" not in said
    again = RunOf(islands, "again", islands.folder / "again")
    again.expect_end("SUCCEEDED")
    before, after = (run.json("run.json")["flags"] for run in (first, again))
    changed = {name for name in before | after if before[name]["text"] != after[name]["text"]}
    assert changed == {"cluster-prefix", "output"}
    if count == 1:  # Merges of weights depend on timing.
        name = "adapter_model.safetensors"
        assert (first.output / name).read_bytes() == (again.output / name).read_bytes()


@VARIANT
def test_more_epochs_on_another_fleet_keep_the_rate_and_the_batch(islands: Islands) -> None:
    run = islands.launch("longer", 2, exchange="gradients")
    run.expect_end("SUCCEEDED")
    succeed(islands, "launch", "--resume-run=longer", "--epochs=5", "--gpu=3*local:1xcpu")
    run.expect_end("SUCCEEDED")
    before, after = run.json("run.json"), run.json("resumed.json")
    for flag in ("inner-lr", "batch-examples", "eval-every"):
        assert before["flags"][flag]["origin"] == "rule"
        assert after["flags"][flag] == before["flags"][flag]
    assert after["check"]["learning_rate"] == before["check"]["learning_rate"]
