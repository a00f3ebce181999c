# SPDX-License-Identifier: Apache-2.0
"""Goal: whichever machine an RL run loses and however it ends, its newest cut is used.

Method: real processes, on hosts with a real sshd (lab.py), and without --rl-checkpoint-store.
"""

import json
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.rl.rl_runs import DECOUPLED, destroy, numpy_rl, rl
from shared.runs.lab import kill_all, lab, processes_with
from shared.runs.resuming import succeed

assert lab and rl and numpy_rl  # fixtures

ENDLESS = 100000
ON_HOST = ("--gpu", "ssh:1xcpu@box1")
ON_HEAD = (*ON_HOST, "--syncer-region", "ssh:box2")
OFTEN = ("--rl-cut-every", "2")
JUDGE = """
import os, time

def judge(completion_ids, log, **_):
    if os.path.exists(log[0] + ".outage"):
        raise ConnectionError("the judge answers 503")
    time.sleep(0.1)
    return [sum(ids) % 7 / 6 for ids in completion_ids]
"""
pytestmark = pytest.mark.slow(reason="whole runs with faults; test_rl_faults.py has a quick case")


def start(rl, *flags):
    (rl.lab.folder / "rewards.py").write_text(JUDGE)
    for host in ("box1", "box2"):
        if any(host in str(flag) for flag in flags):
            rl.lab.add_host(host)
    run = rl.tiny("cuts", ENDLESS, "--lr", "1e-5", *flags, reward="judge")
    run.until(lambda: run.status() and len(run.rounds()) >= 3, "three rounds")
    return run


def newest(folder, pattern="islands/0/snapshots/step-?????????"):
    return max((int(path.name[5:14]) for path in folder.glob(pattern)), default=0)


def kill_trainers(lab):
    found = []
    for pid in processes_with(f"YETO_NODE={lab.folder}"):
        with suppress(OSError):
            if b"yeto.learner" in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.kill(pid, signal.SIGKILL)
                found.append(pid)
    assert found


def resumed_from(run, times=1):
    """Waits until the trainer has also trained a round."""

    def find():
        run.status()
        lines = run.lines()
        at = [i for i, line in enumerate(lines) if line.get("event") == "resume"][times - 1 :]
        later = at and [line["step"] for line in lines[at[0] :] if "rl" in line]
        return later and (lines[at[0]]["from_step"], later[0])

    step, following = run.until(find, "a round of the resumed trainer")
    assert following == step + 1
    return step


def rounds_of(result):
    return json.loads((result / "yeto_manifest.json").read_text())["rl"]["rounds"]


def expect_policy(run, result, step):
    cut = run.folder / f"islands/0/snapshots/step-{step:09d}"
    shards = [load_file(path) for path in sorted(cut.glob("params-*"))]
    (weights,) = map(load_file, result.glob("*.safetensors"))
    assert rounds_of(result) == step and weights.keys() == shards[0].keys()
    for name, values in weights.items():
        assert values.any() and np.array_equal(values, np.concatenate([s[name] for s in shards]))
    succeed(run.islands, "verify", result, "--deep")


def test_the_weights_of_a_cut_are_exported_without_the_rest(numpy_rl, lab):
    run = start(numpy_rl, *ON_HOST, *OFTEN)
    run.until(lambda: newest(run.folder) >= 4, "two uploads")
    succeed(lab, "down", run.name)
    step = newest(run.folder)
    cut = run.folder / f"islands/0/snapshots/step-{step:09d}"
    assert json.loads((cut / "MANIFEST.json").read_text())["weights_first"]
    # As an upload leaves it that ends after the weights.
    kept = run.folder / "islands/0/snapshot-weights"
    shutil.rmtree(kept, ignore_errors=True)
    rest = shutil.ignore_patterns("optimizer-*", "state.json", "buffer*")
    shutil.copytree(cut, kept / cut.name, ignore=rest)
    aside = cut.rename(lab.folder / "aside")
    succeed(lab, "export", run.name, "--out=exported")
    aside.rename(cut)
    expect_policy(run, lab.folder / "exported", step)


def test_a_remote_trainer_whose_judge_stays_away_delivers_its_last_round(numpy_rl, lab):
    run = start(numpy_rl, *ON_HOST, "--recover-timeout", "0")
    assert "no trained round is saved" in lab("export", "cuts", "--out", "early").stderr
    (outage := lab.folder / "scored.jsonl.outage").touch()
    assert run.wait_for_end()["state"] == "FAILED" and lab.is_clean("box1")
    last = run.rounds()[-1]["step"]
    expect_policy(run, run.output, last)
    for command in (["export"], ["rl", "export"]):
        succeed(lab, *command, "cuts", "--out", command[0])
        expect_policy(run, lab.folder / command[0], last)
    assert "no result" not in run.logs() + lab("status", "cuts").stdout

    outage.unlink()
    said = succeed(lab, "launch", "--resume-run", "cuts", "--total-steps", last + 2)
    assert f"resuming after round {last}" in said and resumed_from(run) == last
    run.expect_end("SUCCEEDED")
    expect_policy(run, run.output, last + 2)

    # Had the last cut not arrived, the final merge would be the newest state.
    shutil.rmtree(run.folder / f"islands/0/snapshots/step-{last + 2:09d}")
    succeed(lab, "export", "cuts", "--out", "merged")
    found = load_file(lab.folder / "merged/adapter_model.safetensors")
    for name, values in load_file(run.output / "adapter_model.safetensors").items():
        np.testing.assert_allclose(found[name], values, atol=1e-7)


def test_a_run_that_loses_its_last_rollout_island_delivers_its_last_round(numpy_rl, lab):
    run = start(numpy_rl, *DECOUPLED, "--no-island-relaunch")
    run.kill("yeto.rl.rollout")
    assert run.wait_for_end()["state"] == "FAILED"
    assert newest(run.folder) >= run.rounds()[-1]["step"]
    expect_policy(run, run.output, newest(run.folder))
    assert "no result" not in run.logs() + lab("status", "cuts").stdout


@pytest.mark.parametrize("loses_folder", [False, True])
def test_a_killed_trainer_continues_from_its_cut(numpy_rl, lab, loses_folder):
    run = start(numpy_rl, *ON_HOST, *OFTEN)
    saved = run.until(lambda: newest(run.folder), "a cut")
    destroy(lab, "box1") if loses_folder else kill_trainers(lab)
    assert resumed_from(run) >= saved
    assert run.island(0)["attempt"] == int(loses_folder)
    succeed(lab, "stop-run", "cuts")
    run.expect_end("STOPPED")
    expect_policy(run, run.output, run.rounds()[-1]["step"])
    assert len(list((run.folder / "islands/0/snapshots").iterdir())) == 2


@pytest.mark.parametrize("mode", ["async", "strict"])
def test_one_of_two_trainers_gets_its_cut_back_and_their_merge_is_delivered(numpy_rl, lab, mode):
    fleet = ("--gpu", "ssh:1xcpu@box1,ssh:1xcpu@box2", "--rl-sync-mode", mode)
    run = start(numpy_rl, *fleet, *OFTEN)
    run.until(lambda: newest(run.folder, "islands/1/snapshots/step-*") >= 4, "the other's cut")
    saved = run.until(lambda: newest(run.folder), "a cut")
    destroy(lab, "box1")
    before = newest(run.folder)
    run.until(lambda: newest(run.folder) > before + 4, "cuts of the new trainer")
    assert run.events("resume")[0]["from_step"] >= saved
    succeed(lab, "stop-run", "cuts", "--mode", "no-relaunch")
    kill_trainers(lab)
    assert run.wait_for_end()["state"] == "FAILED"
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert manifest["checkpoint"]["global_step"] == run.step()


def test_a_cost_limit_that_is_reached_while_the_trainer_restarts_delivers_its_cut(numpy_rl, lab):
    # A dollar a second, and ten minutes are reserved for the end.
    (lab.home / "hosts.yaml").write_text("- {host: box1, gpu: 1xcpu, price: 3600}\n")
    run = start(numpy_rl, *ON_HOST, "--max-cost", 690, "--yes", *OFTEN)
    run.until(lambda: newest(run.folder), "a cut")
    (model := lab.model / "config.json").rename(model.with_suffix(".away"))
    model.mkdir()  # The next node keeps asking for this input.
    destroy(lab, "box1")
    end = run.wait_for_end()
    assert run.island(0)["attempt"] > 0
    assert (
        end["state"] == "STOPPED" and "--max-cost" in json.dumps(end) and not run.events("resume")
    )
    model.rmdir()
    model.with_suffix(".away").rename(model)  # yeto verify checks the base model too.
    expect_policy(run, run.output, newest(run.folder))


def test_the_loss_of_head_and_trainer_together_costs_no_stored_cut(numpy_rl, lab):
    store = lab.folder / "store"
    run = start(numpy_rl, *ON_HEAD, *OFTEN, "--control-store", store)
    manifests = "cuts.*/cuts/seat-0/*.MANIFEST.json"
    run.until(lambda: newest(store, manifests), "a cut in the control store")
    destroy(lab, "box2")
    destroy(lab, "box1")
    saved = newest(store, manifests)
    for command in (["export"], ["rl", "export"]):
        succeed(lab, *command, "cuts", "--out", command[0])
        assert rounds_of(lab.folder / command[0]) == saved
    next(store.glob("cuts.*/*.lease")).write_text("1 RUNNING")  # As it is a minute later.
    succeed(lab, "launch", "--resume-run", "cuts")
    assert resumed_from(run) == saved
    succeed(lab, "stop-run", "cuts")
    end = run.wait_for_end()
    # Until the run is surely past it, nobody knows how far the lost machines had come.
    assert (end["state"], end["exit"]) == ("STOPPED", 7 if end["trained_step"] is None else 0)
    assert rounds_of(run.output) == newest(store, manifests) == end["delivered_step"] > saved


def test_without_a_store_the_cut_comes_here_and_goes_to_the_next_head(numpy_rl, lab):
    run = start(numpy_rl, *ON_HEAD)
    succeed(lab, "stop-run", "cuts")
    run.expect_end("STOPPED")
    expect_policy(run, run.output, last := run.rounds()[-1]["step"])
    succeed(lab, "launch", "--resume-run", "cuts")
    assert resumed_from(run) == last


def test_an_orphaned_node_keeps_its_cut_for_the_next_one(numpy_rl, lab):
    run = start(
        numpy_rl, *ON_HOST, "--orphan-timeout", "15", "--lease-ms", "15000", "--max-alone", "1"
    )
    os.kill(run.json("controller.json")["pid"], signal.SIGKILL)
    for pid in run.processes("syncer --"):
        os.kill(pid, signal.SIGKILL)
    home, rescued = lab.nodes("box1").parent, "cuts/*/seat-0/step-*"
    saved = run.until(lambda: newest(home, rescued), "the cut outside the node's folder")
    assert saved >= 3 and not newest(run.folder)
    succeed(lab, "launch", "--resume-run", "cuts")
    assert resumed_from(run) == saved and not newest(home, rescued)


def test_a_sharded_trainer_of_two_nodes_resumes_and_delivers_all_shards(rl, lab):
    stores = ("--rl-store", lab.folder / "samples", "--rl-checkpoint-store", lab.folder / "copies")
    layout = ("--gpu", "local:2x1xcpu", "--tuning", "full", "--shard", "fsdp")
    run = start(rl, *layout, *DECOUPLED, *stores, *OFTEN)
    saved = run.until(lambda: newest(run.folder), "a cut")
    kill_all(f"YETO_NODE={lab.home}")
    assert resumed_from(run) >= saved
    succeed(lab, "stop-run", "cuts", "--mode", "no-relaunch")
    run.kill("yeto.rl.rollout")
    assert run.wait_for_end()["state"] == "FAILED"
    last = newest(run.folder)
    assert last >= run.rounds()[-1]["step"]
    assert newest(lab.folder / "copies", "*/seat-0/*.params-1.safetensors") == last
    expect_policy(run, run.output, last)
    base, trained = (load_file(one / "model.safetensors") for one in (lab.model, run.output))
    for name, values in base.items():  # The rows are in their order.
        np.testing.assert_allclose(trained[name], values, atol=1e-4 * last)
