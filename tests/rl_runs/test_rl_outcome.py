# SPDX-License-Identifier: Apache-2.0
"""What an RL run says about its outcome, and the best version that it keeps."""

import json
import shutil

import pytest
from safetensors.numpy import load_file
from shared.rl.rl_runs import destroy, lab, numpy_rl, rl
from shared.runs.cli_fakes import LIMIT_S
from shared.runs.faults import WEIGHTS, codes, expect_clean_stop, kill, terminate_all, waiting
from shared.runs.lab import kill_all
from shared.runs.versions import distance, export, listed

from yeto.learner.evaluation.row_scores import RowScores

assert lab and numpy_rl and rl  # fixtures

# A file beside the log makes the reward lower or zero, or lets it hang.
STEERED = """
import os, time

def steered(prompts, completion_ids, log, **_):
    while os.path.exists(log[0] + ".hang"):
        time.sleep(0.1)
    part = 0 if os.path.exists(log[0] + ".zero") else 0.1 if os.path.exists(log[0] + ".low") else 1
    return [part * reward for reward in low_ids(prompts, completion_ids, log)]

def with_limits(prompts, completion_ids, log, **_):
    rewards = zip(steered(prompts, completion_ids, log), completion_ids)
    return [reward if ids[0] % 4 else None for reward, ids in rewards]
"""
HELD_OUT = ("--val-data", "held_out.jsonl", "--rl-eval-every", "4")


def outcome_codes(status):
    """A tiny model's responses are always cut off."""
    return [code for code in codes(status) if code != "rl_responses"]


def start(rl, *flags, reward="steered"):
    with (rl.lab.folder / "rewards.py").open("a") as file:
        file.write(STEERED)
    return rl.tiny("job", 100000, "--lr", "1e-5", *flags, reward=reward)


def steer(rl, how):
    (path := rl.scored.with_name(f"{rl.scored.name}.{how}")).touch()
    return path


def export_best(run):
    if not run.status()["delivered_best"]:
        assert "yeto export job --version best" in run.islands("status", "job").stdout
    done = run.islands("export", "job", "--version", "best", "--out", "best")
    assert done.returncode == 0, done.stderr
    return json.loads((run.islands.folder / "best/yeto_manifest.json").read_text())["rl"]


@pytest.mark.slow(reason="a run of many rounds")
@pytest.mark.parametrize("flags", [(), (*HELD_OUT, "--ranks", "2")], ids=["training", "held-out"])
def test_a_collapse_is_reported_and_the_best_version_is_kept(numpy_rl, flags):
    run = start(numpy_rl, "--rl-keep-releases", "1000", *flags)
    run.await_round(12)
    steer(numpy_rl, "zero")
    status = run.wait_for_end()
    # With held-out prompts, the run delivers its best version instead of the collapsed one.
    assert status["delivered_best"] == bool(flags) and status["progress"] < 1
    assert outcome_codes(status) == ["worse_than_base"] * (not flags) + ["ended_early"]
    assert run.json("artifacts/summary.json")["problems"] == status["problems"]
    best = export_best(run)
    if flags:
        scores = [(event["reward"], event["version"]) for event in run.events("rl_eval")[1:]]
        assert (best["heldout_reward"], best["rounds"]) == max(scores)
        manifest = json.loads((run.islands.folder / "best/yeto_manifest.json").read_text())
        heldout = manifest["score"]["heldout"]
        assert heldout["start"] == run.events("rl_eval")[0]["row_scores"]
        assert RowScores(**heldout["scores"]["reward"]).mean == pytest.approx(max(scores)[0])
    else:
        rewards = [line["rl"]["reward"] for line in run.rounds()][: best["rounds"] + 1]
        assert best["training_reward"] == pytest.approx(sum(rewards[-5:]) / 5)
    kept = load_file(run.islands.folder / "best" / WEIGHTS)
    served = load_file(run.export(best["rounds"]) / WEIGHTS)
    assert all((kept[name] == served[name]).all() for name in served)


@pytest.mark.slow(reason="a run of many rounds")
def test_rounds_are_saved_and_the_best_one_is_delivered(numpy_rl):
    flags = "--save-steps=3", "--save-total-limit=2", "--load-best-model-at-end"
    run = start(numpy_rl, "--rl-keep-releases", "1000", *HELD_OUT, *flags)
    run.await_round(12)
    steer(numpy_rl, "zero")
    status = run.wait_for_end()
    assert status["exit"] == 0 and status["delivered_best"]
    assert status["delivered_step"] < status["trained_step"] == len(run.rounds())
    assert distance(run.folder / "artifacts", run.export(status["delivered_step"])) == 0
    saved = list(range(3, status["trained_step"] + 1, 3))[-2:]
    assert list(listed(run)) == [*saved, "best", "last"]
    assert distance(export(run, saved[0]), run.export(saved[0])) == 0
    scores = {one["version"]: one["reward"] for one in run.events("rl_eval")}
    for step in saved:
        manifest = run.json(f"versions/step-{step:09}/yeto_manifest.json")
        assert manifest["rl"]["heldout_reward"] == scores[step]


@pytest.mark.slow(reason="a run of many rounds on another host")
def test_a_trainer_on_a_new_machine_does_not_replace_the_best_version(numpy_rl):
    numpy_rl.lab.add_host("box1")
    flags = "--gpu", "ssh:1xcpu@box1", "--rl-cut-every=2", "--load-best-model-at-end"
    run = start(numpy_rl, *HELD_OUT, *flags, reward="with_limits")
    run.until(lambda: "best" in listed(run), "the upload of a best version", 1.0)
    steer(numpy_rl, "low")
    count = len(run.events("rl_eval"))
    run.until(lambda: len(run.events("rl_eval")) > count + 2, "worse scores")
    best = listed(run)["best"]
    destroy(numpy_rl.lab, "box1")
    run.until(lambda: run.events("best_version")[-1]["heldout_reward"] < 0.1, "a worse best")
    numpy_rl.lab("stop-run", "job")
    status = run.wait_for_end()
    assert status["delivered_best"] and status["delivered_step"] == best["step"]
    delivered = run.json("artifacts/yeto_manifest.json")["rl"]
    assert delivered["heldout_reward"] > 0.1 and delivered["limit_scale"]["share"] > 0
    assert "version_lost" not in codes(status)


@pytest.mark.slow(reason="a run of many rounds")
def test_a_lost_best_version_is_a_problem(numpy_rl):
    run = start(numpy_rl, *HELD_OUT)
    run.until(lambda: run.events("best_version"), "a best version")
    steer(numpy_rl, "low")
    count = len(run.events("rl_eval"))
    run.until(lambda: len(run.events("rl_eval")) > count + 2, "worse scores")
    shutil.rmtree(run.folder / "islands/0/best")
    numpy_rl.lab("stop-run", "job")
    assert "version_lost" in codes(run.wait_for_end())


@pytest.mark.slow(reason="two ranks of PyTorch")
def test_a_sharded_model_saves_its_best_version_while_it_trains(rl):
    run = start(rl, "--tuning", "full", "--ranks", "2", "--shard", "fsdp", *HELD_OUT)
    run.await_round(6)
    steer(rl, "zero")
    run.expect_end("SUCCEEDED")
    assert export_best(run)["rounds"] < len(run.rounds())
    assert run.islands("verify", "best", "--deep").returncode == 0


@pytest.mark.slow(reason="starts a run three times")
def test_a_stop_is_clean_and_a_resume_counts_tokens_once(numpy_rl):
    run = start(numpy_rl)
    run.await_round(3)
    assert run.islands("stop-run", "job").returncode == 0
    run.expect_end("STOPPED")
    assert "error" not in run.logs().lower()
    done = len(run.rounds())
    with waiting(run.islands, "--resume-run", "job") as (process, _):
        run.await_round(done + 3)
        terminate_all(run.islands)
        expect_clean_stop(process, run)
    assert run.json("artifacts/yeto_manifest.json")["rl"]["rounds"] >= done + 3
    done = len(run.rounds())
    with waiting(run.islands, "--resume-run", "job", f"--total-steps={done + 3}") as (process, _):
        assert process.wait(LIMIT_S) == 0
    # Each process that resumes reports one token, so that the syncer takes its weights.
    assert 0 <= run.island(0)["tokens"] - run.rounds()[-1]["tokens"] <= 3


def test_a_run_without_a_step_fails(numpy_rl):
    run = numpy_rl.tiny("job", 2, reward="always")
    end = run.wait_for_end()
    assert (end["state"], end["exit"], codes(end)) == ("FAILED", 7, ["no_step", "rl_responses"])
    assert "took no optimizer step" in (run.output / "reward.html").read_text()
    assert "serve it" not in run.islands("status", "job").stdout


@pytest.mark.slow(reason="waits until a speed is stale")
def test_a_hung_reward_shows_no_speed_and_a_start_from_zero_is_notified(numpy_rl):
    run = start(numpy_rl, "--notify", "echo $YETO_NOTIFY_PROBLEMS >> told")
    run.await_round(8)
    run.until(lambda: run.status()["tokens_per_s"], "a speed")
    hang = steer(numpy_rl, "hang")
    status = run.until(lambda: (s := run.status())["tokens_per_s"] is None and s, "no speed")
    assert status["eta_s"] is None and status["last_step_age_s"] > 0
    assert "last step logged" in run.islands("status", "job").stdout
    shutil.rmtree(run.folder / "islands/0/snapshots", ignore_errors=True)
    kill([run.island(0)["pid"]])
    hang.unlink()
    told = run.islands.folder / "told"
    run.until(lambda: told.exists() and "started_over" in told.read_text(), "the notification")


@pytest.mark.slow(reason="replaces a host's trainer")
def test_the_best_version_outlives_its_machine_and_a_worse_successor(numpy_rl):
    numpy_rl.lab.add_host("box1")
    run = start(numpy_rl, "--gpu", "ssh:1xcpu@box1", *HELD_OUT)
    first = run.until(lambda: run.json("islands/0/best/adapter/yeto_manifest.json"), "the best")
    kill_all(f"YETO_NODE={numpy_rl.lab.nodes('box1')}")
    steer(numpy_rl, "low")
    run.until(lambda: "is kept as the best, reward 0.0" in run.logs(), "the successor's best")
    assert run.islands("stop-run", "job").returncode == 0
    run.expect_end("STOPPED")
    assert export_best(run)["heldout_reward"] >= first["rl"]["heldout_reward"]
