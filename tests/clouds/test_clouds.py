# SPDX-License-Identifier: Apache-2.0
"""Goal: a rented fleet from the question "Proceed?" to zero machines.

Method: all is real but the cloud (cloud_double.py) and the card: nvidia-smi is a script, and the
learner takes the CPU. The real SDKs are in test_bridge_{sky,modal}.py.
"""

import json
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import DOUBLE, JOB, LAUNCH, cloud, machines
from shared.releases import stored_files
from shared.runs.cli_fakes import until
from shared.runs.lab import ENDLESS, ENDLESS_ROUNDS, Lab, kill_all, lab, processes_with

assert cloud and lab  # fixtures
slow = pytest.mark.slow(reason="starts a head node or PyTorch, or checks many launches")


def test_an_image_is_used_or_the_launch_says_where_it_is_not(lab: Lab, cloud: Path) -> None:
    fleet = "verda:1xh100,lambda:1xa10,aws:1xl4[image=ami-1],verda:1xh100"
    lab.env |= {"VERDA_CLIENT_ID": "id", "VERDA_CLIENT_SECRET": "secret", "LAMBDA_API_KEY": "key"}
    done = lab(*LAUNCH, "--gpu", fleet, "--learner-image=mine,3=docker:mine", "--dry-run")
    assert done.returncode == 0, done.stderr
    islands = json.loads(done.stdout)["islands"]
    assert ["image=mine" in json.dumps(one["offers"]) for one in islands] == [True, *[False] * 3]
    unused = re.findall(r"--learner-image is not used for island (\d) on (\w+)", done.stdout)
    assert unused == [("1", "lambda"), ("2", "aws"), ("3", "verda")]


def test_without_a_store_a_disk_has_space_for_two_checkpoints(lab: Lab, cloud: Path) -> None:
    job = "--model=llama31-8b", "--tuning=full", "--data=rows.jsonl", "--gpu=2*aws:8xh100"
    plain, stored = (
        lab("launch", *job, "--exchange=weights", "--offline", "--dry-run", *flags)
        for flags in ((), ("--checkpoint-copy=s3://bucket/copy",))
    )
    assert plain.returncode == stored.returncode == 0, plain.stderr + stored.stderr
    larger, smaller = (int(re.findall(r"disk=(\d+)", done.stdout)[0]) for done in (plain, stored))
    assert larger - smaller >= 2 * 8 * 8  # 8 billion weights and their momentum, in fp32.
    assert "if the head node fails, up to" in json.loads(plain.stdout)["cost"]["failures"]


def test_the_disk_of_a_branch_has_space_for_a_copy_of_the_model(lab: Lab, cloud: Path) -> None:
    def disk_gb(*flags: str) -> int:
        job = ("--model=llama31-8b", "--data=rows.jsonl", "--gpu=aws:8xh100", "--offline")
        done = lab("launch", *job, "--dry-run", *flags)
        assert done.returncode == 0, done.stderr
        return int(re.findall(r"disk=(\d+)", done.stdout)[0])

    branch = f"--branch-from={stored_files('cdee151') / 'adapter'}"
    assert disk_gb(branch) == disk_gb() + 16
    assert disk_gb(branch, "--dtype=fp32") == disk_gb() + 32
    assert disk_gb(branch, "--disk-size=200") == 200


def test_nothing_is_rented_without_a_yes_and_a_way_in(lab: Lab, cloud: Path) -> None:
    """C-6, C-7, S-2."""
    plan = json.loads(lab(*LAUNCH, "--budget", "1", "--clouds", "aws", "--dry-run").stdout)
    assert len(plan["islands"][0]["offers"]) > 1 and plan["flags"]["controller"]["text"] == "head"
    line = (*LAUNCH, "--gpu", "aws:1xl4")
    assert "E_CONFIRM" in lab(*line).stderr
    keyboard, terminal = pty.openpty()
    os.write(keyboard, b"n\n")
    asked = subprocess.run(
        [lab.program, *line], stdin=terminal, env=lab.env, cwd=lab.folder, capture_output=True
    )
    assert asked.returncode == 0 and b"Proceed?" in asked.stderr and b"$/h" in asked.stderr
    assert b" for storage\ntotal      about " in asked.stderr and b"minutes for" in asked.stderr
    assert "E_CLOUD_RULE" in lab(*line, "--controller", "local").stderr
    assert "neither an island" in lab(*line, "--learner-image=1=ami-1").stderr
    assert "no island can mount" in lab(*line, "--model-store=modal://weights").stderr
    assert "must not exceed" in lab(*line, "--offer-timeout=5000").stderr, "K-9"
    assert "cannot log in to ssh: islands" in lab(*LAUNCH, "--gpu=aws:1xl4,ssh:1xcpu@box1").stderr
    beside = json.loads(lab(*line, f"--output=file://{lab.folder}/far/result", "--dry-run").stdout)
    assert beside["flags"]["control-store"]["text"].startswith("s3://yeto-tmp-")  # Not beside it.
    (lab.model / "token.txt").touch()
    assert "model/token.txt" in lab(*line, "-y").stderr, "S-6"
    (lab.model / ".yetoignore").write_text("# not for nodes\n*.txt\n!token.txt\n")
    assert "model/token.txt" in lab(*line, "-y").stderr
    (lab.model / ".yetoignore").write_text("/token.*\n")
    (lab.folder / ".nebius").mkdir()
    (lab.folder / ".nebius/NEBIUS_IAM_TOKEN.txt").write_text("token")
    on_nebius = (*LAUNCH, "--gpu", "nebius:1xh100")
    assert "or add --max-hours 11.4" in lab(*on_nebius, "-y").stderr
    assert "E_CONFIRM" in lab(*on_nebius, "--max-hours=11").stderr
    unsafe = lab(*line, "--env", "MY_TOKEN=opensesame").stderr
    assert "E_UNSAFE" in unsafe and "opensesame" not in unsafe
    (lab.folder / ".aws/credentials").unlink()
    assert lab(*line, "-y").returncode == 77
    assert not any(cloud.iterdir()) and not (lab.home / "runs").exists()


@slow
def test_offers_and_ports_are_checked_before_the_question(lab: Lab, cloud: Path) -> None:
    def launch(fleet: str, *flags: str) -> subprocess.CompletedProcess[str]:
        line = [word for word in LAUNCH if word != "--offline"]
        return lab(*line, "--dry-run", f"--gpu={fleet}", *flags)

    bad, good = "aws:1xl4@us-east-1", "aws:1xl4@us-west-2"
    assert "--gpu: the quota is zero" in launch(bad).stderr
    assert launch(bad, "--skip-capacity-check").returncode == 0
    either = launch(f"{bad}|{good}", "--syncer-region=us-west-2")  # Else in the first region.
    assert either.returncode == 0, either.stderr
    assert "the quota is zero" in str(json.loads(either.stdout)["warnings"])
    assert "--syncer-region: the quota" in launch(good, "--syncer-region=us-east-1").stderr
    lab.spawn("hub", sys.executable, DOUBLE, "metadata")  # It listens on port 8169.
    here = ("--controller=local", "--syncer-public-addr=syncer.invalid:8169")
    until(lambda: "lsof -i :8169" in launch(good, *here).stderr, "the port is found in use")


@slow
def test_a_rented_fleet_outlasts_a_notice_delivers_and_is_gone(lab: Lab, cloud: Path) -> None:
    """V-2, V-5, K-11 (a whole model comes from the checkpoint), K-12, FB-10."""
    lab.use_torch()
    lab.spawn("hub", sys.executable, DOUBLE, "metadata")
    flags = ("--offline", "-y", "--tuning=full", "--syncer-region=us-west-2")
    run = lab.launch(
        "paid", "aws:1xl4@us-east-2|aws:1xl4", *ENDLESS_ROUNDS, *flags, exchange="weights"
    )
    run.wait_for_step(2)
    head, island = machines(cloud)
    assert json.loads(head.with_suffix(".json").read_text())["ports"] == [29400, 29401]
    asked = json.loads(island.with_suffix(".json").read_text())
    assert (asked["accelerator"], asked["spot"], asked["disk_gb"]) == ("L4", True, 150)
    assert asked["tags"]["yeto-attempt"] == "1" and not (island / ".aws").exists()
    assert run.status()["usd_per_h"] > 0.4

    (cloud / "notice").touch()
    run.until(lambda: (one := run.island(0))["attempt"] == 2 and one["state"] == "RUNNING", "back")
    assert "the spot instance is being preempted" in lab("logs", "paid", "--attempt", "1").stdout
    assert lab("stop-run", "paid").returncode == 0
    run.expect_end("STOPPED")
    assert not machines(cloud) and run.status()["spent_usd"] > 0
    assert lab("verify", str(run.output), "--deep").returncode == 0
    assert lab("export", "paid", "--out", "again").returncode == 0
    costs = json.loads(lab("status", "paid", "--costs", "--json").stdout)["rows"]
    assert [row["machine"][12:] for row in costs[:4]] == ["head-a0", "l0-a0", "l0-a1", "l0-a2"]
    disk_usd_h = (150 * 0.08 + 6.22) / 730
    assert costs[0]["usd_per_h"] == pytest.approx(0.4 + disk_usd_h, abs=0.01)
    # 5.4: the next plan knows of it.
    slot = f"aws:1xl4@{asked['region']}/{asked['zone']}"
    plan = lab("shape", *JOB, "--gpu", slot, "--json")
    (seen,) = json.loads(plan.stdout)["islands"]
    assert seen["reclaim"]["events"] == 1 and seen["provision_s"]["records"] > 0
    assert seen["setup_s"]["records"] > 0


@pytest.mark.slow(reason="starts two heads and an island, each with its set-up")
def test_a_rented_island_finds_the_next_head_and_is_kept_until_down(lab: Lab, cloud: Path) -> None:
    """K-14."""
    store = lab.folder / "store"
    flags = (f"--control-store=file://{store}", "--keep", "--offline", "-y")
    run = lab.launch("paid", "aws:1xl4@us-west-2", *ENDLESS_ROUNDS, *flags, exchange="weights")
    run.wait_for_step(2)
    link = json.loads((run.folder / "links.jsonl").read_text())
    assert link["from"] == link["to"] == "aws/us-west-2" and link["down_mbit"] > 0
    kill_all(f"YETO_NODE={machines(cloud)[0]}")
    lab.shell("hub", "ip addr flush dev lan; ip addr add 10.8.0.1/24 dev lan")
    next(store.glob("paid.*/*.lease")).write_text("1 RUNNING")  # as it is a minute later
    run.until(lambda: run.status()["phase"] == "CONTROL_LOST", "the lease lapses")
    done = lab("launch", "--resume-run", "paid")
    assert done.returncode == 0, done.stderr
    run.until(lambda: run.json("status.json")["term"] == 2, "the second head")
    run.wait_for_step(run.step() + 2)
    assert run.island(0)["attempt"] == 0

    assert lab("stop-run", "paid").returncode == 0
    run.until(lambda: run.status()["phase"] == "KEPT", "the end of the work")
    assert lab("verify", str(run.output)).returncode == 0 and len(machines(cloud)) == 2
    assert processes_with(f"YETO_NODE={machines(cloud)[1]}"), "else its cloud would end it"
    run.output.rename(lab.folder / "in-use")
    assert lab("down", "paid").returncode == 0
    run.expect_end("STOPPED")
    assert not machines(cloud) and not run.output.exists()


@slow
def test_ctrl_c_leaves_a_head_that_can_be_forgotten_and_ended(lab: Lab, cloud: Path) -> None:
    """C-10, FB-06, FB-20."""
    (cloud / "slow").touch()
    line = [lab.program, *LAUNCH, "--gpu=aws:1xl4", "--controller-poll=1", "-y"]
    launch = subprocess.Popen(
        line, env=lab.env, cwd=lab.folder, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE
    )
    until(lambda: len(machines(cloud)) == 2, "a head and its island", 240)
    launch.send_signal(signal.SIGINT)
    said = launch.communicate(timeout=900)[1]
    assert launch.returncode == 130 and b"yeto down yeto" in said and len(machines(cloud)) == 1
    (cloud / "deaf").touch()
    assert lab("down", "yeto", "--forget=other").returncode == 64
    forgot = lab("down", "yeto", "--timeout=1", "--forget=yeto")
    assert forgot.returncode == 0 and "head-a0" in forgot.stderr
    assert not (lab.home / "runs/claims/yeto").exists()
    assert "orphan" in lab("sweep", "--clouds=aws").stdout
    (cloud / "deaf").unlink()
    assert lab("down", "yeto").returncode == 0 and not machines(cloud)


def test_a_launch_says_that_a_model_may_not_fit_cards_of_ones_own(lab: Lab, cloud: Path) -> None:
    line = (*LAUNCH, "--gpu=local:1xl4", "--dry-run")
    assert "does not fit" not in lab(*line).stdout
    done = lab(*line, "--weights-gb=140")
    assert done.returncode == 0 and "the model does not fit" in done.stdout, done.stderr


def test_h3_hosts_of_ones_own_cost_what_hosts_yaml_says(lab: Lab, cloud: Path) -> None:
    lab.home.mkdir(exist_ok=True)
    (lab.home / "hosts.yaml").write_text("- {host: box1, gpu: 1xl4, price: 2.5}\n")
    plan = lab("shape", "--model=model", "--offline", "--json", "--gpu=ssh:1xl4@box1")
    assert json.loads(plan.stdout)["islands"][0]["price"]["usd_h"] == 2.5
    refusal = lab(*LAUNCH, "--gpu=ssh:1xl4@box1", "--budget=2").stderr
    assert "2.50 $/h, which is above --budget 2" in refusal


@slow
def test_cards_that_pytorch_cannot_use_make_a_machine_unfit(lab: Lab, cloud: Path) -> None:
    """FB-17."""
    lab.use_torch()
    (cloud / "no-cards").touch()
    run = lab.launch("blind", "local:1xl4|local:1xa10", "--env=CUDA_VISIBLE_DEVICES=")
    assert run.wait_for_end()["exit"] == 11
    assert "cannot train on GPU 0" in run.json("state.json")["error"]


@slow
@pytest.mark.parametrize("head_lives", [True, False])
def test_down_needs_no_head(lab: Lab, cloud: Path, head_lives: bool) -> None:
    """FB-21, FB-23."""
    run = lab.launch("paid", "aws:1xl4", *ENDLESS, "--offline", "-y")
    run.until(lambda: any(cloud.glob("*-l0-*/boot/node.log")), "an island")
    if not head_lives:
        kill_all(f"YETO_NODE={machines(cloud)[0]}")
    assert lab(*LAUNCH, "--gpu=local:1xcpu", "--cluster-prefix=paid").returncode == 73
    done = lab("down", "paid")
    if not head_lives:
        assert done.returncode == 2 and len(machines(cloud)) == 1, "it may only be out of reach"
        done = lab("down", "paid", "--discard-artifact")
    assert done.returncode == 0, done.stderr
    assert not machines(cloud) and run.status()["state"] == "DOWN"


@slow
def test_down_keeps_a_silent_head_whose_store_is_broken(lab: Lab, cloud: Path) -> None:
    store = lab.folder / "store"
    flags = "--offline", "-y", f"--control-store=file://{store}"
    run = lab.launch("paid", "aws:1xl4", *ENDLESS, *flags)
    run.wait_for_step(1)
    head = machines(cloud)[0]
    kill_all(f"YETO_NODE={head}")
    store.rename(lab.folder / "unmounted")
    store.touch()
    done = lab("down", "paid")
    assert done.returncode == 2 and machines(cloud) == [head], done.stderr


@slow
def test_flags_about_machines_reach_the_cloud(lab: Lab, cloud: Path) -> None:
    flags = "--on-demand --disk-size=321 --syncer-memory=48 --offer-timeout=7 --retry-until-up"
    flags += " --learner-image=ami-0,us-west-2=ami-1"
    run = lab.launch("paid", "aws:1xl4@us-west-2", *ENDLESS, "--offline", "-y", *flags.split())
    run.until(lambda: any(cloud.glob("*-l0-*/boot")), "an island")
    head, island = (json.loads(one.with_suffix(".json").read_text()) for one in machines(cloud))
    assert (head["memory_gb"], head["image"]) == (48, "")
    assert (island["spot"], island["disk_gb"], island["image"]) == (False, 321, "ami-1")
    run.until(lambda: "create 907 s" in lab("logs", "paid").stdout, "the timeouts")


def test_cores_and_instance_type_choose_among_offers(lab: Lab, cloud: Path) -> None:
    def shape(*flags: str) -> subprocess.CompletedProcess[str]:
        return lab("shape", "--model=model", "--offline", "--json", *flags)

    kind = json.loads(shape("--gpu=aws:1xl40s").stdout)["islands"][0]["instance_type"]
    found = json.loads(shape("--budget=9", f"--learner-instance-type={kind}").stdout)
    assert {island["instance_type"] for island in found["islands"]} == {kind}
    assert shape("--gpu=aws:1xl4", f"--learner-instance-type={kind}").returncode != 0
    for fleet in (["--gpu=aws:1xl4"], ["--budget=9", "--clouds=aws"]):
        assert [shape(*fleet, f"--learner-cpus={n}").returncode == 0 for n in (2, 999)] == [
            True,
            False,
        ]


def test_sweep_ends_a_run_that_it_does_not_know_only_by_its_full_name(
    lab: Lab, cloud: Path
) -> None:
    (cloud / "other-abcdef-l0-a0").mkdir()
    line = ("sweep", "--clouds=aws", "--terminate", "-y")
    for part in ((), ("--run=other",)):
        assert "unknown" in lab(*line, *part).stdout and machines(cloud)
    assert "ended" in lab(*line, "--run=other-abcdef").stdout and not machines(cloud)
