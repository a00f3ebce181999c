# SPDX-License-Identifier: Apache-2.0
"""The launching machine is lost at any time, and the run still delivers what it has trained.

Real processes on the cloud of cloud_double.py. Only the waits differ from the default flags.
"""

import json
import shutil
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import LAUNCH, cloud, machines, switch_off
from shared.runs.cli_fakes import until
from shared.runs.islands import Islands, RunOf
from shared.runs.lab import ENDLESS, kill_all, lab
from shared.runs.resuming import succeed, use_home

assert lab and cloud  # fixtures
slow = pytest.mark.slow(reason="waits for a head node to stop")

JOB = (*LAUNCH, "--name=job", "--output=out", "--local-steps=6", "--lora-r=2048")
WEIGHTS = "adapter_model.safetensors"
SOON = "--orphan-timeout=10"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    here = Islands(tmp_path_factory.mktemp("undisturbed"))
    succeed(here, *JOB, "--gpu=local:1xcpu", "--wait")
    return (here.folder / "out" / WEIGHTS).read_bytes()


def launch(lab, cloud, *flags):
    (cloud / "timers").touch()
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")
    succeed(lab, *JOB, "--gpu=aws:1xl4@us-west-2", "--controller-poll=1", "-y", *flags)
    return RunOf(lab, "job", lab.folder / "out")


def await_stop(lab, cloud):
    """The head's first address is gone then."""
    (mark,) = until(lambda: list(cloud.glob("*/stopped")), "the head stops", 300)
    assert machines(cloud) == [mark.parent]
    lab.shell("hub", "ip addr del 10.7.0.1/24 dev lan")


def expect_delivery(run, cloud, weights):
    """Runs no command before the end, since that would collect the run itself."""
    run.until(lambda: run.json("state.json").get("exit") is not None, "the end")
    run.expect_end("SUCCEEDED")
    assert (run.output / WEIGHTS).read_bytes() == weights and not machines(cloud)
    assert "global step 6" in succeed(run.islands, "export", "job", "--out=again")


@slow
def test_any_command_restarts_the_follower(lab, cloud, undisturbed):
    run = launch(lab, cloud)
    switch_off(lab)
    lab("verify", "something-else")
    expect_delivery(run, cloud, undisturbed)


@slow
def test_a_restarted_follower_replaces_a_lost_head(lab, cloud, undisturbed):
    run = launch(lab, cloud)
    switch_off(lab)
    (run.folder / "far/heard").write_text("0")  # As if the launch itself had been killed.
    run.status()
    head = machines(cloud)[0]
    kill_all(f"YETO_NODE={head}\0")
    shutil.rmtree(head)
    expect_delivery(run, cloud, undisturbed)


def downloaded(run):
    part = run.folder / "incoming/result/artifacts" / WEIGHTS
    return part.stat().st_size if part.exists() else 0


PHASES = {
    "last upload": lambda run, head: any(
        json.loads(line).get("step") == 6
        for file in head.glob("boot/run/islands/0/metrics.jsonl")
        for line in file.read_text().split("\n")[:-1]
    ),
    "download of the result": lambda run, head: downloaded(run),
    "release of the island": lambda run, head: (run.folder / "far/fetched").exists(),
    "download of the checkpoint": lambda run, head: (
        run.json("far/state.json")["state"] == "SUCCEEDED"
    ),
    "release of the head": lambda run, head: (
        '"ending"' in (run.folder / "far/journal.jsonl").read_text()
    ),
}


@slow
@pytest.mark.parametrize("phase", PHASES)
def test_the_head_stops_and_is_collected_later(lab, cloud, undisturbed, phase):
    link = "tc qdisc add dev lo root tbf rate 20mbit burst 256kb latency 100ms"
    lab.shell("hub", link)
    run = launch(lab, cloud, SOON)
    head = machines(cloud)[0]
    (head / "deaf").touch()
    run.until(lambda: PHASES[phase](run, head), phase, 0.02)
    switch_off(lab)
    await_stop(lab, cloud)
    (head / "deaf").unlink()
    if downloaded(run):  # What has arrived is not downloaded again.
        with open(head / "boot/run/artifacts" / WEIGHTS, "r+b") as original:
            original.write(b"changed")
    run.status()
    expect_delivery(run, cloud, undisturbed)


@slow
def test_a_limit_stops_the_head_and_nothing_deletes_the_only_result(lab, cloud, undisturbed):
    run = launch(lab, cloud, "--max-hours=0.04")
    switch_off(lab)
    await_stop(lab, cloud)
    (head,) = machines(cloud)
    (cloud / "sold-out").touch()
    sweep = ("sweep", "--clouds=aws", "--terminate", "-y", f"--run={head.name[:10]}")
    for line in (("down", "job"), ("down", "job", "--force", "--forget=job")):
        assert "the head node is kept" in lab(*line).stderr
    assert lab("launch", "--resume-run=job").returncode != 0
    succeed(lab, *sweep)
    use_home(lab, "desktop")
    refused = lab(*sweep)
    assert refused.returncode == 2 and "only result" in refused.stdout + refused.stderr
    use_home(lab, "home")
    switch_off(lab)
    (cloud / "sold-out").unlink()
    succeed(lab, "down", "job")
    expect_delivery(run, cloud, undisturbed)


@slow
def test_status_collects_a_run_of_last_night_and_counts_no_stopped_time(lab, cloud, undisturbed):
    run = launch(lab, cloud, SOON, "--head-cost=900")
    switch_off(lab)
    await_stop(lab, cloud)
    stopped_at = next(cloud.glob("*/stopped")).stat().st_mtime
    (run.folder / "far/heard").write_text("1")
    assert run.status()["state"] == "SUCCEEDED"
    expect_delivery(run, cloud, undisturbed)
    lines = (run.folder / "far/journal.jsonl").read_text().splitlines()
    at = {one["kind"]: one["ts"] for one in (json.loads(line[:-9]) for line in lines)}
    head = json.loads(succeed(lab, "status", "job", "--costs", "--json"))["rows"][0]
    assert 4 * float(head["usd"]) < stopped_at - at["rent"] + at["gone"] - at["waking"] + 1


@slow
def test_the_spending_includes_the_last_download(lab, cloud, undisturbed):
    """Four seconds of the head node cost a dollar."""
    lab.shell("hub", "tc qdisc add dev lo root tbf rate 20mbit burst 256kb latency 100ms")
    run = launch(lab, cloud, "--head-cost=900")
    expect_delivery(run, cloud, undisturbed)
    lines = (run.folder / "far/journal.jsonl").read_text().splitlines()
    at = {one["kind"]: one["ts"] for one in (json.loads(line[:-9]) for line in lines)}
    on_head = run.json("far/state.json")
    since_end = run.status()["spent_usd"] - on_head["spent_usd"]
    assert 4 * since_end == pytest.approx(at["ending"] - on_head["updated_at"], abs=1)


@slow
def test_a_head_that_is_stopped_before_the_end_hands_over_its_result(lab, cloud, undisturbed):
    run = launch(lab, cloud, SOON)
    switch_off(lab)
    head, island = machines(cloud)
    state = head / "boot/run/state.json"
    until(lambda: json.loads(state.read_text()).get("outcome"), "the result", 300, 0.02)
    kill_all(f"YETO_NODE={cloud}")
    shutil.rmtree(island)
    (head / "stopped").touch()
    run.status()
    expect_delivery(run, cloud, undisturbed)


@slow
def test_a_download_that_keeps_failing_lets_the_head_stop(lab, cloud, undisturbed):
    run = launch(lab, cloud, SOON)
    (run.folder / "artifacts").touch()  # No folder can be created there.
    await_stop(lab, cloud)
    (run.folder / "artifacts").unlink()
    run.status()
    expect_delivery(run, cloud, undisturbed)


@slow
def test_a_head_whose_store_has_everything_keeps_no_disk(lab, cloud, undisturbed):
    run = launch(lab, cloud, SOON, f"--control-store=file://{lab.folder}/store")
    switch_off(lab)
    until(lambda: not machines(cloud), "the head terminates itself", 300)
    run.status()
    expect_delivery(run, cloud, undisturbed)


def test_the_plan_says_what_an_uncollected_head_costs(lab, cloud):
    lab.env["LAMBDA_API_KEY"] = "key"
    line = (*JOB, "--gpu=aws:1xl4", "--head-cost=2", "--dry-run")
    on_lambda = (*line, "--syncer-region=lambda/us-east-1")
    assert "48.00 $ per day" in lab(*on_lambda).stderr
    succeed(lab, *on_lambda, "--max-cost=none")
    large = "shape", "--offline", "--model=llama31-8b", "--tuning=full", "--gpu=aws:8xh100"
    assert "its disk is billed" in succeed(lab, *large, "--no-temporary-bucket")


@pytest.mark.slow(reason="starts a head and an island")
def test_down_from_a_second_machine_ends_the_head_or_says_that_it_cannot(lab):
    lab.add_host("box1")
    lab.add_host("box2")
    store = f"--control-store={lab.folder}/store"
    run = lab.launch("far", "ssh:1xcpu@box2", *ENDLESS, "--syncer-region=ssh:box1", store)
    run.wait_for_step(1)
    switch_off(lab)
    config = (lab.home / "ssh_config").read_text()
    use_home(lab, "desktop")
    succeed(lab, "stop-run", "far", store)
    run.expect_end("STOPPED")
    Path(lab.home, "ssh_config").write_text(config.replace("2222", "2223"))
    refused = lab("down", "far", store)
    assert refused.returncode == 5 and "may still be running" in refused.stderr
    Path(lab.home, "ssh_config").write_text(config)
    assert "nothing is left running" in succeed(lab, "down", "far", store)
    assert lab.is_clean("box1", "box2")
    use_home(lab, "home")
    run.expect_end("STOPPED")
    succeed(lab, "verify", run.output, "--deep")
