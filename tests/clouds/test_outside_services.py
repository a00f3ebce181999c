# SPDX-License-Identifier: Apache-2.0
# ruff: noqa: F811
"""Real runs whose Hub, judge or store is away, and places that hold other people's files."""

import json
import os
import shutil
import signal

import pytest
from shared.hub_server import hub  # noqa: F401
from shared.rl.rl_runs import lab, numpy_rl  # noqa: F401
from shared.runs.islands import islands  # noqa: F401

JUDGE = """
import os

def judge(sample):
    if os.path.exists(sample.columns["log"] + ".away"):
        raise RuntimeError("no verdict")
    return sum(token < 160 for token in sample.response_ids) / len(sample.response_ids)
"""
slow = pytest.mark.slow(reason="starts a run several times")


def without_obstore(yeto):
    (yeto.folder / "modules").mkdir()
    (yeto.folder / "modules" / "obstore.py").write_text("raise ImportError")
    yeto.env["PYTHONPATH"] += f"{os.pathsep}{yeto.folder / 'modules'}"


@slow
def test_a_run_waits_for_its_judge_and_at_a_restart_for_its_store(numpy_rl):
    folder, away = numpy_rl.lab.folder, numpy_rl.scored.with_suffix(".jsonl.away")
    (folder / "rewards.py").write_text(JUDGE)
    flags = ("--lr", "1e-5", "--rl-checkpoint-store", "cuts", "--rl-cut-every", "2")
    run = numpy_rl.tiny("judged", 100_000, *flags, reward="judge")
    run.until(lambda: "snapshot step-" in run.logs(), "a copied cut")
    away.touch()
    run.until(lambda: "no verdict" in (run.status()["rl"]["waiting_for"] or ""), "the reason")
    away.unlink()
    run.await_round(len(run.rounds()) + 2)
    assert run.island(0)["restarts"] == 0

    away.touch()
    os.kill(trainer := run.island(0)["pid"], signal.SIGSTOP)
    (folder / "cuts").rename(folder / "unmounted")
    (folder / "cuts").touch()
    os.kill(trainer, signal.SIGKILL)
    run.until(lambda: "Not a directory; trying again" in run.logs(), "the wait for the store")
    waits = run.logs().count("waiting for it")
    (folder / "link").symlink_to("unmounted")
    (folder / "link").replace(folder / "cuts")
    run.until(lambda: run.logs().count("waiting for it") > waits, "the wait for the judge")
    away.unlink()
    run.await_round(len(run.rounds()) + 2)
    assert run.islands("stop-run", run.name).returncode == 0
    run.expect_end("STOPPED")
    assert run.ledger()["failed"] == 0 and run.island(0)["restarts"] == 1


@slow
def test_an_island_waits_for_the_hub_when_it_starts_with_an_empty_cache(islands, hub, tmp_path):
    hub.add("org/tiny", {path.name: path.read_bytes() for path in islands.model.iterdir()})
    islands.env |= {k: v for k, v in hub.environment(tmp_path / "hf").items() if k[:3] == "HF_"}
    islands.model = "org/tiny"
    run = islands.launch("hub", 1, "--epochs", "100000")
    run.wait_for_step(1)
    hub.is_away = True
    shutil.rmtree(tmp_path / "hf")
    os.kill(run.island(0)["pid"], signal.SIGKILL)
    logs = lambda: islands("logs", "hub", "--stream", "all").stdout  # noqa: E731
    run.until(lambda: "not in its cache; trying again" in logs(), "the wait")
    hub.is_away = False
    run.wait_for_step(run.step() + 2)
    assert run.island(0)["restarts"] == 1


@pytest.mark.slow(reason="checks sixteen launches")
def test_every_store_flag_refuses_the_same_places_at_launch(islands):
    without_obstore(islands)
    line = ("launch", "--gpu=local:1xcpu", f"--model={islands.model}", f"--data={islands.rows}")
    for flag in ("--snapshot-store", "--checkpoint-copy", "--control-store", "--output"):
        for place, said in (
            ("ftp://127.0.0.1/x", "scheme ftp is not supported"),
            ("s3://runs/x", "obstore"),
            ("s3:/runs/x", "two slashes"),
            ("rows.jsonl/x", "rows.jsonl"),
        ):
            done = islands(*line, *islands.backend, "--dry-run", flag, place)
            assert done.returncode and said in done.stderr, (flag, place, done.stderr)


def test_a_bad_url_is_refused_also_offline_and_data_may_be_a_file_url(islands):
    line = ("launch", "--gpu=local:1xcpu", "--model=model", f"--data={islands.rows.as_uri()}")
    line += (*islands.backend, "--dry-run")
    for flags, said in (
        ("--data=ftp://127.0.0.1/x", "scheme ftp is not supported"),
        ("--offline --data=ftp://127.0.0.1/x", "scheme ftp is not supported"),
        ("--offline --output=ftp://127.0.0.1/x", "scheme ftp is not supported"),
        ("--offline --snapshot-store=s3://", "names no bucket"),
        ("--offline --no-offline", "given twice"),
    ):
        done = islands(*line, *flags.split())
        assert done.returncode and said in done.stderr, (flags, done.stderr)
    done = islands(*line, "--offline", "--offline", "--output=out", "--snapshot-store=out2")
    assert done.returncode == 0, done.stderr


def test_a_store_inside_the_output_is_refused(islands):
    (islands.folder / "link").symlink_to(".")
    for flag in (
        "--snapshot-store=out/snapshots",
        "--control-store=./out/",
        "--cache-dir=link/out/cache",
        f"--checkpoint-copy=file://{islands.folder}/out/copy",
    ):
        line = "launch --gpu=local:1xcpu --model=model --data=rows.jsonl --output=out --dry-run"
        done = islands(*line.split(), flag)
        assert done.returncode and "is inside --output" in done.stderr, (flag, done.stderr)


@slow
def test_folders_need_no_obstore_and_a_second_delivery_spares_other_files(islands, tmp_path):
    without_obstore(islands)
    stores = ("--control-store=control", "--snapshot-store=copies", "--cache-store=tokens")
    out = tmp_path / "out"
    run = islands.launch(
        "twice", 1, "--total-steps=4", *stores, output=out.as_uri(), exchange="weights"
    )
    run.expect_end("SUCCEEDED")
    for pattern in ("control/*/syncer/*", "copies/*/*/*.MANIFEST.json", "tokens/*"):
        assert any(tmp_path.glob(pattern)), pattern
    first = json.loads((out / "yeto_manifest.json").read_text())
    (out / "merged.safetensors").write_text("mine")
    resume = ("launch", "--resume-run", "twice", "--total-steps=16")
    assert "--output" in islands(*resume).stderr
    assert (out / "merged.safetensors").read_text() == "mine"
    (out / "merged.safetensors").unlink()
    done = islands(*resume)
    assert done.returncode == 0, done.stderr
    run.wait_for_step(16)
    run.expect_end("SUCCEEDED")
    assert json.loads((out / "yeto_manifest.json").read_text()) != first


def test_a_learner_keeps_a_folder_of_the_user_that_has_the_name_of_its_result(islands, tmp_path):
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter" / "adapter_model.safetensors").write_text("mine")
    flags = (f"--model={islands.model}", f"--data={islands.rows}", *islands.backend)
    for steps in (1, 2):
        done = islands("learner", *flags, f"--out-dir={tmp_path}", f"--local-steps={steps}")
        assert done.returncode == 0, done.stderr
    assert [path.read_text() for path in tmp_path.glob("adapter.kept-*/*")] == ["mine"]


@pytest.mark.parametrize("flag", ["--val-data=org/rows", "--snapshot-store=s3://runs/a"])
def test_a_service_that_stays_away_ends_a_learner_with_a_transient_error(islands, hub, flag):
    hub.is_away = True  # It answers 503 as a bucket too.
    islands.env = hub.environment(islands.folder / "hf") | {
        **{name: islands.env[name] for name in ("YETO_HOME", "PYTHONPATH")},
        "YETO_RECOVER_TIMEOUT": "0.5", "AWS_ENDPOINT_URL_S3": hub.url, "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b",
    }  # fmt: skip
    flags = (f"--model={islands.model}", f"--data={islands.rows}", *islands.backend)
    done = islands("learner", *flags, "--out-dir=out", "--local-steps=1", flag)
    assert done.returncode == 69 and "trying again in" in done.stderr, done.stderr
