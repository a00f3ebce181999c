# SPDX-License-Identifier: Apache-2.0
"""Goal: a run starts warm on the machines that --keep has kept, and they are never forgotten.

Method: real heads, node daemons and learners on the stand-in cloud.
"""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import LAUNCH, cloud, machines
from shared.runs.cli_fakes import write_program
from shared.runs.islands import RunOf
from shared.runs.lab import Lab, lab

assert lab and cloud  # fixtures

JOB = ("--offline", "-y", "--local-steps=2", "--controller-poll=1")
slow = pytest.mark.slow(reason="starts several runs with a head node")


def launch_and_keep(lab: Lab, name: str, fleet: str, *flags: str, output: str = "") -> RunOf:
    run = lab.launch(name, fleet, *JOB, "--keep", *flags, output=output)
    run.until(lambda: run.status()["phase"] == "KEPT", "the end of the work")
    return run


def stamps(folder: Path) -> dict[Path, int]:
    files = [one for one in folder.rglob("*") if one.is_file() and one.stat().st_size > 0]
    assert files
    return {one: one.stat().st_mtime_ns for one in files}


def costs(lab: Lab, name: str) -> list[dict]:
    return json.loads(lab("status", name, "--costs", "--json").stdout)["rows"]


@slow
@pytest.mark.parametrize(
    ("flags", "head"),
    [([], ("m6i.large", 8, 0.096)), (["--syncer-memory=32"], (None, 32, 0.4))],
    ids=["small", "usual"],
)
def test_a_later_run_on_a_cheap_gpu_plans_with_the_kept_head(lab, cloud, flags, head):
    launch_and_keep(lab, "first", "aws:1xl4@eu-north-1", "--syncer-region=aws/us-west-2", *flags)
    done = lab(*LAUNCH, "--gpu=kept:first", "--dry-run")
    assert done.returncode == 0, done.stderr
    plan = json.loads(done.stdout)
    memory_gb = plan["flags"]["syncer-memory"]["value"]
    assert (plan["cost"]["head_instance_type"], memory_gb, plan["cost"]["head_usd_h"]) == head


@slow
def test_later_runs_take_the_kept_machines_with_their_files(lab: Lab, cloud: Path) -> None:
    (lab.model / "large.txt").write_bytes(b"x" * 2**21)
    first = launch_and_keep(lab, "first", "aws:1xl4@us-west-2")
    head, island = rented = machines(cloud)
    shown = lab("status", "first").stdout
    assert "the kept machines cost $" in shown and "--gpu kept:first" in shown
    assert first.status()["kept_usd"] > 0
    inputs = stamps(island / "boot/inputs")
    (lab.folder / "first-cache").hardlink_to(next(island.glob("boot/cache/*.ytc")))
    (large,) = (head / "boot/run/inputs").rglob("large.txt")
    inode = large.stat().st_ino
    plan = lab(*LAUNCH, "--gpu=kept:first", "--dry-run")
    assert plan.returncode == 0 and "first-2" in plan.stdout, plan.stderr
    assert "cannot change" in lab(*LAUNCH, "--gpu=kept:first", "--syncer-region=gcp").stderr
    assert "but the kept machine has" in lab(*LAUNCH, "--gpu=kept:first", "--disk-size=900").stderr

    second = launch_and_keep(lab, "second", "kept:first", "--lr=0.01")
    first.expect_end("SUCCEEDED")
    assert machines(cloud) == rented and second.island(0)["attempt"] == 0
    assert stamps(island / "boot/inputs") == inputs and large.stat().st_ino == inode
    (cache,) = island.glob("boot/cache/*.ytc")
    assert cache.samefile(lab.folder / "first-cache")
    assert lab("verify", str(second.output)).returncode == 0
    assert lab("export", "first", "--out", "again").returncode == 0

    assert first.status()["usd_per_h"] == 0 and second.status()["usd_per_h"] > 0.4
    assert [row["machine"][:6] for row in costs(lab, "second")[:2]] == ["second"] * 2
    assert "has no machines any more" in lab(*LAUNCH, "--gpu=kept:first", "-y").stderr
    assert lab("down", "first").returncode == 0
    swept = lab("sweep", "--clouds=aws", "--terminate", "--older-than=0", "-y", "--json")
    assert swept.stdout.count('"live"') == 2 and machines(cloud) == rented

    third = lab.launch("third", "kept:second", *JOB, "--lr=0.01")
    third.expect_end("SUCCEEDED")
    assert not machines(cloud) and len(list(cloud.glob("*.json"))) == 2
    results = [
        (run.output / "adapter_model.safetensors").read_bytes() for run in (first, second, third)
    ]
    assert results[0] != results[1] == results[2], "nothing of a run's training reaches the next"


@slow
def test_a_shell_keeps_the_machines_and_then_they_end_by_themselves(lab: Lab, cloud: Path) -> None:
    lab.add_host("box1")
    run = launch_and_keep(
        lab, "idle", "aws:1xl4@us-west-2", "--orphan-timeout=20", "--lease-ms=20000"
    )
    # The sleep outlasts --orphan-timeout.
    done = lab("ssh", "idle", "--", "sh", "-c", "sleep 25; cat node.log")
    assert "starting yeto.learner" in done.stdout and len(machines(cloud)) == 2, done.stderr
    assert "run.json" in lab("ssh", "idle", "--head", "--", "ls", "run").stdout
    run.expect_end("SUCCEEDED")
    assert not machines(cloud) and "nobody has used it" in lab("logs", "idle").stdout
    assert "has no machine now" in lab("ssh", "idle").stderr


@slow
def test_of_two_launches_only_one_gets_the_machines(lab: Lab, cloud: Path) -> None:
    first = launch_and_keep(lab, "first", "aws:1xl4@us-west-2")
    rented = machines(cloud)
    with ThreadPoolExecutor() as pool:
        line = (*LAUNCH, *JOB, "--gpu=kept:first", "--keep", "--no-temporary-bucket")
        launches = dict(
            zip("ab", pool.map(lambda name: lab(*line, f"--name={name}"), "ab"), strict=True)
        )
    (winner,) = (name for name, done in launches.items() if done.returncode == 0)
    assert any("has no machines any more" in done.stderr for done in launches.values())
    run = RunOf(lab, winner, lab.folder)
    run.until(lambda: run.status()["phase"] == "KEPT", "the end of the work")
    first.expect_end("SUCCEEDED")
    assert machines(cloud) == rented
    assert lab("down", winner).returncode == 0 and not machines(cloud)


@slow
def test_a_failed_run_is_tried_again_on_its_machine_and_output(lab: Lab, cloud: Path) -> None:
    fails = '#!/bin/sh\n[ "$2" != yeto.learner ] || [ ! -e "$YETO_NODE/../broken" ] || exit 65\n'
    script = f'{fails}exec {lab.env["YETO_PYTHON"]} "$@"\n'
    lab.env["YETO_PYTHON"] = str(write_program(lab.folder / "breaks", script))
    lab.env["YETO_CONTROL_STORE"] = f"file://{lab.folder}/store"
    (cloud / "broken").touch()
    first = launch_and_keep(lab, "first", "aws:1xl4@us-west-2")
    rented = machines(cloud)
    (cloud / "broken").unlink()
    second = launch_and_keep(lab, "second", "kept:first", output=str(first.output))
    assert first.status()["state"] == "FAILED" and lab("verify", str(first.output)).returncode == 0

    own_home, lab.env["YETO_HOME"] = lab.env["YETO_HOME"], str(lab.folder / "colleague")
    assert lab("down", "first").returncode == 0 and machines(cloud) == rented
    lab.env["YETO_HOME"] = own_home
    assert lab("down", "second").returncode == 0 and not machines(cloud)
    second.expect_end("SUCCEEDED")
