# SPDX-License-Identifier: Apache-2.0
"""A rented run delivers the weights of the step that it reports, whatever is lost near its end.

The island's uplink is slow enough that an upload outlasts many steps. Only waits are shortened.
"""

import json
import shutil
import sys
from itertools import product

import pytest
from shared.clouds.rented_fleet import DOUBLE, cloud, machines, plan_quick_starts
from shared.models.chat_fixtures import make_model
from shared.rl.rl_runs import numpy_rl
from shared.runs.cli_fakes import until
from shared.runs.faults import WEIGHTS
from shared.runs.islands import RunOf
from shared.runs.lab import kill_all, lab
from shared.runs.resuming import succeed
from shared.runs.versions import GATED, close_gates

assert lab and cloud and numpy_rl  # fixtures
slow = pytest.mark.slow(reason="waits for slow uploads and replaces machines")

STEPS = 40
LIMITED = f"--local-steps={STEPS}"
ENDLESS = "--local-steps=100000"
ISLAND = "aws:1xl4@us-west-2"
RENTED = ("--offline", "-y", "--controller-poll=1")
JOB = ("--model=./model", "--data=rows.jsonl", "--lora-r=64", "--log-every=1")
SYNCER_PORT = 29400
INCOMPLETE = 7
_undisturbed = {}


@pytest.fixture(autouse=True)
def slow_links(lab, cloud):
    lab.env["YETO_NODE_TIMEOUT_S"] = "15"
    lab.env["YETO_NOTIFY"] = f"tee -a {lab.folder}/notified"
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")  # The second head has this address.
    lab.shell("hub", "ip link set lo mtu 1500; tc qdisc add dev lo root handle 1: htb")


def let_uploads_take(lab, seconds):
    state_bytes = 2_050_000 if lab.backend else 710_000  # With NumPy, or with PyTorch.
    lab.shell(
        "hub",
        f"tc class replace dev lo parent 1: classid 1:1 htb rate {state_bytes // seconds}bps;"
        "tc qdisc replace dev lo parent 1:1 pfifo limit 8;"
        f"tc filter add dev lo parent 1: u32 match ip dport {SYNCER_PORT} 0xffff flowid 1:1",
    )


@pytest.fixture
def long_steps(lab):
    """For runs that last until a limit. Each of their steps is trained twice."""
    lab.env["PACED_STEP_SECONDS"] = "0.25"


def await_first_upload(run):
    run.until(lambda: run.json("status.json").get("durable_step"), "the first upload")


def launch(lab, *flags, islands=1):
    if lab.backend:  # NumPy trains only the LM head, which must outweigh the metrics on the link.
        make_model(lab.model, vocab_size=8000)
    fleet = f"--gpu={islands}*{ISLAND}"
    succeed(lab, "launch", *JOB, *lab.backend, *RENTED, fleet, "--name=job", "--output=job", *flags)
    return RunOf(lab, "job", lab.folder / "job")


def lose(machine):
    kill_all(f"YETO_NODE={machine}\0")
    shutil.rmtree(machine, ignore_errors=True)


def await_text(file, text):
    until(lambda: file.exists() and text in file.read_text(), f"{text} in {file}", 300, 0.02)


def await_phase(run, cloud, phase):
    head, island = machines(cloud)[:2]
    file, text = {
        "last upload": (island / "boot/islands/0/metrics.jsonl", f'"step":{STEPS},'),
        "syncer's end": (head / "boot/run/journal.jsonl", '"exited"'),
        "island's exit": (head / "boot/run/journal.jsonl", "holds_result"),
        "download": (head / "boot/run/journal.jsonl", '"delivered"'),
        "release": (run.folder / "far/fetched", "job"),
    }[phase]
    await_text(file, text)


def undisturbed_weights(lab, limit, step):
    """Those of a local run with the same schedule. The tests have equal models and rows."""
    if (key := (lab.backend, limit, step)) not in _undisturbed:
        _undisturbed[key] = train_undisturbed(lab, limit, step)
    return _undisturbed[key]


def train_undisturbed(lab, limit, step):
    lab.env.pop("PACED_STEP_SECONDS", None)
    flags = ("--gpu=local:1xcpu", "--name=calm", limit, f"--save-steps={step}")
    succeed(lab, "launch", *JOB, *lab.backend, *flags, "--notify=off")
    export = ("export", "calm", f"--version={step}", "--out=calm")
    until(lambda: lab(*export).returncode == 0, f"step {step} of the undisturbed run", 300, 1.0)
    succeed(lab, "down", "calm")
    return (lab.folder / "calm" / WEIGHTS).read_bytes()


def expect_complete(run, cloud, limit=LIMITED, end=("SUCCEEDED", 0)):
    status = run.wait_for_end()
    logs = run.islands("logs", "job", "--stream=all", "--tail=60").stdout
    assert (status["state"], status["exit"]) == end, logs
    step = status["delivered_step"]
    assert step == status["trained_step"] and (limit != LIMITED or step == STEPS)
    assert not machines(cloud)
    assert (run.output / WEIGHTS).read_bytes() == undisturbed_weights(run.islands, limit, step)
    return status


def expect_gap(run, limit):
    status = run.wait_for_end()
    delivered, trained = status["delivered_step"], status["trained_step"]
    assert status["exit"] == INCOMPLETE and delivered < trained
    sentence = f"weights of step {delivered}, but the run had trained to step {trained}"
    assert sentence in succeed(run.islands, "status", "job")
    for file in ("job/summary.json", "job/MODEL_CARD.md", "notified"):
        assert sentence in (run.islands.folder / file).read_text(), file
    assert sentence in succeed(run.islands, "export", "job", "--out=exported")
    succeed(run.islands, "verify", run.output, "--deep")
    assert (run.output / WEIGHTS).read_bytes() == undisturbed_weights(run.islands, limit, delivered)
    return status


def has_retrained(run):
    return '"retrain"' in (run.folder / "journal.jsonl").read_text()


@slow
@pytest.mark.parametrize(
    ("phase", "lost"),
    [
        *product(["last upload", "syncer's end", "island's exit"], ["head", "island"]),
        *product(["download", "release"], ["head"]),  # By then, the head has the result.
    ],
)
def test_a_machine_that_is_lost_after_the_last_step_costs_nothing(lab, cloud, phase, lost):
    lab.use_torch()
    let_uploads_take(lab, 2)
    run = launch(lab, LIMITED)
    head, island = machines(cloud)
    await_phase(run, cloud, phase)
    lose(head if lost == "head" else island)
    expect_complete(run, cloud)
    assert not has_retrained(run)


def lose_all_after_the_end(run, cloud):
    """The launching machine has heard of the end, but has only its first backup."""
    head, island = machines(cloud)
    (head / "boot/run/hold-plot").touch()
    await_text(run.folder / "journal.jsonl", "holds_result")
    lose(island)
    await_text(run.folder / "journal.jsonl", '"gone"')
    await_text(run.folder / "status.json", '"ended"')
    lose(head)


def hold_python(lab, condition):
    """On all machines, Python starts only once this condition of bash is false."""
    python = lab.folder / "python"
    first, rest = python.read_text().split("\n", 1)
    python.write_text(f"{first}\nwhile [[ {condition} ]]; do sleep 0.5; done\n{rest}")


@pytest.fixture
def slow_plot(lab, cloud):
    """Delays the delivery on a head whose run folder has the file `hold-plot`."""
    hold_python(lab, '"$2" = *plot && -e "$HOME/boot/run/hold-plot"')


@slow
def test_a_successor_trains_the_lost_steps_again(lab, cloud, slow_plot):
    close_gates(lab, "slow")  # Or a fast machine's first backup would have the last step.
    let_uploads_take(lab, 2)
    run = launch(lab, LIMITED, GATED)
    backup = run.until(lambda: run.json("syncer/MANIFEST.json"), "the first backup")
    assert 0 < backup["global_step"] < STEPS
    (lab.folder / "gates/slow").rmdir()
    lose_all_after_the_end(run, cloud)
    expect_complete(run, cloud)
    assert has_retrained(run)


@slow
def test_a_successor_that_may_not_train_reports_the_gap_until_a_resume(lab, cloud, slow_plot):
    let_uploads_take(lab, 2)
    run = launch(lab, "--local-steps=400", "--no-island-relaunch")
    lose_all_after_the_end(run, cloud)
    assert expect_gap(run, "--local-steps=400")["state"] == "FAILED"
    succeed(lab, "launch", "--resume-run=job", "-y")
    run.expect_end("SUCCEEDED")
    assert run.status()["delivered_step"] == 400
    assert "Incomplete" not in (run.output / "MODEL_CARD.md").read_text()


@slow
@pytest.mark.parametrize("exchange", ["gradients", "weights"])
def test_the_last_island_of_a_fleet_gives_the_result_to_a_successor(
    lab, cloud, slow_plot, exchange
):
    run = launch(lab, LIMITED, f"--exchange={exchange}", islands=2)
    head = machines(cloud)[0]
    (head / "boot/run/hold-plot").touch()
    await_text(head / "boot/run/logs/controller.log", "delivering")
    final = next(head.glob(f"boot/run/islands/*/adapter/{WEIGHTS}")).read_bytes()
    lose(head)
    run.expect_end("SUCCEEDED")
    assert (run.output / WEIGHTS).read_bytes() == final
    assert not has_retrained(run) and not machines(cloud)


@slow
def test_a_successor_trains_the_lost_rounds_of_an_rl_run_again(lab, numpy_rl, cloud, slow_plot):
    on_cpu = ("--rollout-engine=hf", "--rl-backend=native")  # The stand-in cloud has no GPU.
    run = numpy_rl.tiny("job", 6, "--gpu", ISLAND, "--offline", "-y", *on_cpu)
    lose_all_after_the_end(run, cloud)
    run.expect_end("SUCCEEDED")
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert manifest["rl"]["rounds"] == run.status()["delivered_step"] == 6


@slow
def test_a_successor_reports_the_versions_that_were_lost(lab, cloud, slow_plot):
    """The launching machine still has the others."""
    run = launch(lab, LIMITED, "--save-steps=10", "--snapshot-every=1")
    head, island = machines(cloud)
    (head / "boot/run/hold-plot").touch()
    await_text(run.folder / "journal.jsonl", "holds_result")
    await_text(run.folder / "status.json", '"ended"')
    await_text(run.folder / "syncer/MANIFEST.json", f'"global_step": {STEPS}')
    until(lambda: len(list(run.folder.glob("versions/step-*"))) == 3, "the backup of the versions")
    lose(island)
    lose(head)
    shutil.rmtree(run.folder / "versions/step-000000020")
    problems = {one["code"]: one["message"] for one in run.wait_for_end()["problems"]}
    assert problems["version_lost"].endswith("not saved: 20")


@slow
def test_a_stopped_head_with_the_only_checkpoint_is_not_terminated(lab, cloud):
    """The only island is a replacement that has not loaded the checkpoint yet."""
    hold_python(lab, '"$HOME" = *-l0-a1')
    run = launch(lab, ENDLESS, "--checkpoint-every=1")
    head, island = machines(cloud)
    until((run.folder / "syncer/MANIFEST.json").exists, "the first backup")
    saved = run.json("syncer/MANIFEST.json")["global_step"] + STEPS
    run.until(lambda: run.json("status.json")["durable_step"] > saved, "a newer checkpoint")
    lose(island)
    until(lambda: list(cloud.glob("*-l0-a1/boot")), "the replacement")
    kill_all(f"YETO_NODE={head}\0")
    (head / "stopped").touch()
    until(lambda: not head.exists(), "the release of the head")
    assert run.json("syncer/MANIFEST.json")["global_step"] > saved


@slow
def test_an_island_that_is_lost_during_a_stop_leaves_a_reported_gap(lab, cloud):
    run = launch(lab, ENDLESS)
    await_first_upload(run)
    let_uploads_take(lab, 60)
    run.wait_for_step(STEPS)
    succeed(lab, "stop-run", "job")
    lose(machines(cloud)[1])
    assert expect_gap(run, ENDLESS)["state"] == "STOPPED"


@slow
def test_a_limit_reserves_the_measured_time_of_the_last_upload(lab, cloud, long_steps):
    """Of the 108 s, the fixed reserve leaves 14 s for an upload that takes 30 s. The resumed run
    has 100 s, and no upload before its last."""
    let_uploads_take(lab, 30)
    run = launch(lab, ENDLESS, "--max-hours=0.03", "--checkpoint-every=3600")
    first = expect_complete(run, cloud, ENDLESS, ("STOPPED", 8))["delivered_step"]
    succeed(lab, "launch", "--resume-run=job", "--max-hours=0.028", "-y")
    last = run.wait_for_end()
    assert last["exit"] == 8 and last["delivered_step"] == last["trained_step"] > first > 1


@slow
def test_a_cost_limit_delivers_the_last_step(lab, cloud, long_steps):
    """The limit pays for 680 s, of which 600 s are the fixed reserve."""
    let_uploads_take(lab, 15)
    plan_quick_starts(lab)
    run = launch(lab, ENDLESS, "--head-cost=900", "--max-cost=170")
    status = expect_complete(run, cloud, ENDLESS, ("STOPPED", 8))
    assert status["delivered_step"] > 1 and status["spent_usd"] < 170


@slow
@pytest.mark.parametrize("loses_head", [False, True])
def test_a_limit_releases_the_island_that_holds_the_result(lab, cloud, slow_plot, loses_head):
    lab.env["PACED_STEP_SECONDS"] = "0.5"  # Or the first backup could have the last step.
    let_uploads_take(lab, 2)
    run = launch(lab, LIMITED, "--max-hours=0.02")
    head, island = machines(cloud)
    (head / "boot/run/hold-plot").touch()
    await_text(run.folder / "journal.jsonl", "holds_result")
    until(lambda: not island.exists(), "the release of the island")
    await_text(run.folder / "journal.jsonl", '"gone"')
    assert "it is no longer kept" in (run.folder / "journal.jsonl").read_text()
    if loses_head:
        lose(head)
        expect_gap(run, LIMITED)
    else:
        (head / "boot/run/hold-plot").unlink()
        expect_complete(run, cloud)


@slow
def test_a_limit_that_cuts_the_last_upload_is_reported(lab, cloud, long_steps):
    run = launch(lab, ENDLESS, "--max-hours=0.015")
    await_first_upload(run)
    let_uploads_take(lab, 60)
    problems = expect_gap(run, ENDLESS)["problems"]
    assert {"result_behind", "ended_early"} <= {problem["code"] for problem in problems}


@slow
def test_an_upload_uses_the_whole_preemption_notice(lab, cloud):
    lab.use_torch()
    lab.spawn("hub", sys.executable, DOUBLE, "metadata")
    run = launch(lab, "--local-steps=600")
    await_first_upload(run)
    let_uploads_take(lab, 42)
    run.wait_for_step(STEPS)
    island = machines(cloud)[1]
    (cloud / "notice").touch()
    until(lambda: not island.exists(), "the release of the island")
    let_uploads_take(lab, 1)
    expect_complete(run, cloud, "--local-steps=600")
    lines = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    assert [line["step"] for line in lines if "event" not in line] == list(range(1, 601))
