# SPDX-License-Identifier: Apache-2.0
"""`yeto-rl-ssh` and `yeto-stage1` against real sshd, in network namespaces."""

import json
import subprocess
import sys

import pytest
from shared.rl.rl_runs import REWARDS, RlRun, rl  # noqa: F401
from shared.rl.s3_store import S3_URL, SECRET, use_s3
from shared.runs.cli_fakes import until, write_program
from shared.runs.lab import lab, processes_with  # noqa: F401

# Holds the run until the test has made its faults. It first lets the 4 held-out prompts pass, and
# the 12 that are handed out before round 1 ends, since these may finish in any order.
GATE = """
import os, time
score = low_ids

def low_ids(prompts, completion_ids, log, **_):
    while os.path.exists(log[0] + ".gate") and len(open(log[0]).readlines()) >= 16:
        time.sleep(0.1)
    return score(prompts, completion_ids, log)
"""
DECOUPLED = ("--hosts", "1xcpu@box1", "--rollout-hosts", "1xcpu@box2")
S3 = ("--rl-store", "s3://runs/rl", "--rl-checkpoint-store", "s3://runs/cuts")


@pytest.fixture
def hosts(rl):  # noqa: F811
    rl.lab.add_host("box1")
    rl.lab.add_host("box2")
    return rl.lab


def start_s3(hosts):
    server = f"exec {sys.executable} -m moto.server -H 10.7.0.1 -p 5000 >/dev/null 2>&1"
    hosts.spawn("hub", "sh", "-c", server)
    make_bucket = [*hosts.enter("hub"), "curl", "-sf", "--noproxy", "*", "-XPUT", f"{S3_URL}/runs"]
    until(lambda: subprocess.run(make_bucket, capture_output=True).returncode == 0, "S3", 120)
    use_s3(hosts)


def answer(hosts, *words, code=0):
    done = hosts(*map(str, words), "-o", "json")
    assert done.returncode == code, done.stdout + done.stderr + hosts("logs", "far").stdout
    return json.loads(done.stdout)


def ssh(hosts, command, *flags, code=0):
    return answer(hosts, "rl-ssh", command, "far", *flags, code=code)


def steps(table):
    return {(row["host"], row["step"]): row for row in table["rows"]}


def doubts(table):
    return {row["check"]: row["verdict"] for row in table["rows"] if row["verdict"] != "pass"}


def prepare(hosts, *flags, code=0):
    return answer(
        hosts, "rl-ssh", "prepare", "--name", "far", "--model", hosts.model, "--output", "out",
        "--data", "prompts.jsonl", "--reward-function", "rewards:low_ids", "--lr", "0.005",
        "--rollout-batch-size", "4", "--rollout-max-response-len", "6", "--controller-poll", "1",
        "--rollout-max-prompt-len", "32", *flags, code=code,
    )  # fmt: skip


def start(hosts, *flags):
    assert {row["result"] for row in prepare(hosts, *flags)["rows"]} == {"ok"}
    assert ssh(hosts, "status")["phase"] == "PREPARED" and hosts.is_clean("box1", "box2")
    (hosts.folder / "rewards.py").unlink()  # From here on, only the packed copy exists.
    assert ssh(hosts, "start")["name"] == "far"
    return RlRun(hosts, "far", hosts.folder / "out")


def expect_delivery(run, rounds):
    run.expect_end("SUCCEEDED")
    assert [line["step"] for line in run.rounds()] == list(range(1, rounds + 1))
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert manifest["recipe"]["training_mode"] == "rl"
    assert manifest["rl"] == manifest["rl"] | {
        "algorithm": "grpo",
        "spec_sha256": run.json("run.json")["check"]["rl"]["spec_sha256"],
        "rewards": ["rewards:low_ids"],
        "rounds": rounds,
        "heldout_reward": run.events("rl_eval")[-1]["reward"],
    }
    assert len(manifest["rl"]["code_sha256"]) == 64
    assert run.islands("verify", str(run.output), "--deep").returncode == 0
    assert run.islands.is_clean("box1", "box2")
    assert "through s3://runs/rl/" in run.islands("logs", "far", "--island", "1").stdout
    files = [path for path in run.folder.rglob("*") if path.is_file()]
    assert not [path for path in files if SECRET.encode() in path.read_bytes()]
    return manifest


@pytest.mark.slow(reason="starts a trainer and an engine on two hosts")
def test_hosts_that_share_only_s3_pass_an_acceptance_run(rl, hosts):  # noqa: F811
    start_s3(hosts)
    (hosts.folder / "rewards.py").write_text(REWARDS + GATE)
    rl.scored.touch()
    (gate := hosts.folder / "scored.jsonl.gate").touch()
    flags = ("--total-steps", 6, "--val-data", "held_out.jsonl", "--reward-timeout", "10m")
    run = start(hosts, *DECOUPLED, *S3, *flags)
    assert ssh(hosts, "start", code=64)["errors"][0]["code"] == "E_CONFLICT"
    run.await_round(1)
    for role in ("engine", "syncer"):
        assert ssh(hosts, "kill", "--role", role)["rows"][0]["signal"] == "KILL"
    assert ssh(hosts, "restart", "--role", "engine")["rows"][0]["state"] == "working again"
    assert "was killed by signal 9" in run.logs()
    assert [one["attempt"] for one in run.status()["islands"]] == [0, 0], "nothing else was hit"
    gate.unlink()
    manifest = expect_delivery(run, 6)

    checks = [row["check"] for row in ssh(hosts, "verify", "--strict")["rows"]]
    # The restart is a third fault if the killed engine was back by then.
    assert checks.count("recovery") == 2 + ("engine 0 was killed by signal 15" in run.logs())
    assert {"ledger", "releases", "result"} <= set(checks)
    ssh(hosts, "export", "--out", "exported")
    weights = "adapter_model.safetensors"
    assert (hosts.folder / "exported" / weights).read_bytes() == (run.output / weights).read_bytes()
    assert hosts("merge", "--adapter", str(run.output), "--out", "merged").returncode == 0
    merged = json.loads((hosts.folder / "merged/yeto_manifest.json").read_text())
    assert merged["rl"] == manifest["rl"]
    assert [row["result"] for row in ssh(hosts, "stop")["rows"]] == ["ok", "ok"]


@pytest.mark.slow(reason="starts a trainer and an engine on two hosts, for LoRA twice")
@pytest.mark.parametrize("tuning", ["lora", "full"])
def test_hosts_that_share_only_s3_deliver_and_resume(hosts, tuning):
    start_s3(hosts)
    flags = ("--total-steps", 3, "--val-data", "held_out.jsonl", "--tuning", tuning)
    run = start(hosts, *DECOUPLED, *S3, *flags)
    expect_delivery(run, 3)
    if tuning == "full":  # That model came from the syncer's checkpoint, and not from the node.
        return
    resumed = hosts("launch", "--resume-run", "far", "--total-steps", "5")
    assert resumed.returncode == 0, resumed.stderr
    expect_delivery(run, 5)


@pytest.mark.slow(reason="each restart imports PyTorch")
def test_islands_recover_and_verify_finds_a_damaged_store(hosts):
    store = hosts.folder / "shared"
    cuts = ("--rl-checkpoint-store", (hosts.folder / "cuts").as_uri())
    run = start(hosts, *DECOUPLED, "--rl-store", store, *cuts, "--total-steps", 100000)
    run.await_round(2)
    ssh(hosts, "kill", "--role", "rollout")
    ssh(hosts, "restart", "--role", "trainer")
    assert ssh(hosts, "restart", "--role", "syncer")["rows"][0]["signal"] == "TERM"
    run.until(lambda: "recovery" not in doubts(ssh(hosts, "verify")), "all recoveries")
    assert run.events("resume")[0]["from_step"] >= 2, "the trainer saved a cut on SIGTERM"
    ssh(hosts, "stop")
    assert hosts.is_clean("box1", "box2") and run.status()["state"] == "STOPPED"
    ssh(hosts, "verify", "--strict")

    for pattern in ("releases/*.data", "buffer/control.*"):
        for file in store.glob(f"*/trainer-0/{pattern}"):
            file.write_bytes(file.read_bytes()[:-1] + b"?")
    (run.folder / "artifacts/adapter_config.json").write_text("{}")
    found = doubts(ssh(hosts, "verify", code=1))
    assert found == {"ledger": "fail", "releases": "fail", "result": "fail"}


@pytest.mark.slow(reason="starts a trainer and an engine on each of two hosts")
def test_two_strict_trainers_need_no_store(hosts):
    flags = ("--rl-sync-mode", "strict", "--total-steps", 3)
    run = start(hosts, "--hosts", "1xcpu@box1,1xcpu@box2", *flags)
    run.expect_end("SUCCEEDED")
    table = ssh(hosts, "verify")
    assert doubts(table) == {"releases": "unknown"}
    assert "equal policies" in [row["check"] for row in table["rows"]]
    ssh(hosts, "export", "--out", "exported")
    assert hosts("verify", "exported", "--deep").returncode == 0


def test_hosts_that_cannot_be_used_say_why_and_nothing_is_created(lab):  # noqa: F811
    lab.add_host("box1")
    lab.add_host("box2")
    with open(lab.home / "ssh_config", "r+") as file:
        rest = file.read()
        file.seek(0)
        file.write("Host 10.7.0.12\n  PubkeyAuthentication no\nHost *\n" + rest)
    table = steps(answer(lab, "stage1", "--hosts", "8xh100@box1,10.7.0.12,10.7.0.1", code=1))
    failed = {key: row["fix"] for key, row in table.items() if row["result"] == "FAILED"}
    assert failed == {
        ("box1", "hardware"): "run nvidia-smi on that machine",
        ("10.7.0.12", "reach"): "ssh-copy-id 10.7.0.12",
        ("10.7.0.1", "reach"): "ssh -v 10.7.0.1",
    }
    assert [key for key, row in table.items() if row["result"] == "ok"] == [("box1", "reach")]
    assert table["box1", "first round"]["result"] == "not reached"
    assert not (lab.home / "runs").exists() and lab.is_clean("box1", "box2")


def test_the_programs_refuse_an_unknown_role_or_run(lab):  # noqa: F811
    def run(name, *words):
        done = subprocess.run(
            [name, *words], executable=lab.native, env=lab.env, capture_output=True, text=True
        )
        return done.stdout + done.stderr

    assert "trainer" in run("yeto-rl-ssh", "kill", "far", "--role", "learner").split("hint")[1]
    assert "E_NOT_FOUND" in run("yeto-rl-ssh", "stop", "far")
    assert "rl-ssh verify" in run("yeto-rl-ssh")
    assert "--hosts is missing" in run("yeto-stage1")


@pytest.mark.slow(reason="starts a trainer and an engine")
def test_stage1_trains_a_round_of_the_built_in_task(hosts):
    table = steps(answer(hosts, "stage1", "--hosts", "1xcpu@box1", "--model", hosts.model))
    assert {row["result"] for row in table.values()} == {"ok"}
    assert [step for _, step in table] == [
        "reach", "hardware", "plan", "install", "connect", "model", "engine", "first samples",
        "first round", "clean-up",
    ]  # fmt: skip
    assert RlRun(hosts, "stage1", None).rounds()[0]["grad_norm"] > 0
    assert hosts.is_clean("box1") and not processes_with(f"YETO_HOME={hosts.home}\0")


@pytest.mark.slow(reason="each launch check imports PyTorch")
@pytest.mark.parametrize(("step", "program"), [("install", "*"), ("engine", "*hf_server*")])
def test_stage1_names_the_host_and_step_that_fail(rl, step, program):  # noqa: F811
    script = f'#!/bin/sh\ncase "$*" in {program}) echo no torch here; exit 1;; esac\n'
    broken = write_program(rl.lab.folder / "broken", script + f'exec {sys.executable} "$@"\n')
    rl.lab.add_host("box1")
    rl.lab.add_host("box2", **({"YETO_PYTHON": str(broken)} if step == "install" else {}))
    flags = ("--rl-store", "shared", "--model", rl.lab.model)
    flags += ("--rollout-python", broken) if step == "engine" else ()
    table = steps(answer(rl.lab, "stage1", *DECOUPLED, *flags, code=1))
    assert [key for key, row in table.items() if row["result"] == "FAILED"] == [("box2", step)]
    assert "no torch here" in table["box2", step]["detail"] and table["box2", step]["fix"]
    assert table["box1", "first round"]["result"] == "not reached"
    assert table["box2", "clean-up"]["result"] == "ok" and rl.lab.is_clean("box1", "box2")
