# SPDX-License-Identifier: Apache-2.0
"""A rented run whose login expires loses nothing, and takes a newer login from any command."""

import json
import re
import subprocess

import pytest
from shared.clouds.rented_fleet import cloud, machines, switch_off
from shared.clouds.services import start_service
from shared.models.chat_fixtures import make_model
from shared.runs.faults import WEIGHTS
from shared.runs.islands import RunOf
from shared.runs.lab import kill_all, lab
from shared.runs.resuming import succeed
from shared.strict_s3 import REGION

assert lab and cloud  # fixtures
slow = pytest.mark.slow(reason="waits for a bucket that fails")

JOB = ("--model=./model", "--data=rows.jsonl", "--log-every=1")
RENTED = ("--gpu=aws:1xl4@us-west-2", "--offline", "-y", "--controller-poll=1", "--name=job")
SHORT = ("--checkpoint-every=1", "--stall-timeout=60", "--recover-timeout=40", "--offer-timeout=20")
OUTPUT = "--output=s3://runs/out"


class Account:
    """The bucket, and the temporary keys in the user's shell."""

    def __init__(self, lab):
        self.lab, self.keys = lab, lab.folder / "s3-keys"
        self.keys.mkdir()
        self.url = start_service(lab, "strict-s3")["AWS_ENDPOINT_URL"]
        self.log_in("first")

    def log_in(self, key):
        (self.keys / key).touch()
        self.use(key)

    def use(self, key):
        self.lab.env |= {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": "secret"}
        self.lab.env["AWS_SESSION_TOKEN"] = f"token-of-the-{key}-login"

    def guard_machines_too(self):
        (self.lab.folder / "cloud/key-ids").write_text(str(self.keys))

    def expire(self, key):
        (self.keys / key).unlink()

    def read(self, key):
        return self._get(f"{self.url}/runs/{key}").stdout

    def has_bucket(self, url):
        return self._get(f"{self.url}/{url.removeprefix('s3://')}?list-type=2").returncode == 0

    def _get(self, url):
        signed = f"Authorization: AWS4-HMAC-SHA256 Credential=reader/1/{REGION}/s3/aws4_request"
        curl = [*self.lab.enter("hub"), "curl", "-sfH", signed, url]
        return subprocess.run(curl, capture_output=True, check=False)


@pytest.fixture
def account(lab, cloud):
    lab.backend = ("--island-backend", "checkpointed_numpy")
    lab.env |= {"PACED_STEP_SECONDS": "0.1", "YETO_NODE_TIMEOUT_S": "30"}
    return Account(lab)


def launch_until_expiry(lab, account, *flags, timeouts=SHORT):
    succeed(lab, "launch", *JOB, *lab.backend, *RENTED, *timeouts, *flags)
    run = RunOf(lab, "job", lab.folder / "job")
    copy = lambda: run.json("status.json").get("checkpoint_copy") or {}  # noqa: E731
    run.until(lambda: copy().get("global_step"), "a checkpoint in the bucket")
    account.expire("first")
    return run


def undisturbed(lab, *flags, name="calm"):
    lab.env.pop("PACED_STEP_SECONDS", None)
    local = ("--gpu=local:1xcpu", f"--name={name}", f"--output={name}", "--wait")
    succeed(lab, "launch", *JOB, *lab.backend, *local, *flags)
    return (lab.folder / name / WEIGHTS).read_bytes()


def island_log(cloud):
    return "".join(file.read_text() for file in cloud.glob("*-l0-*/boot/node.log"))


@slow
def test_without_a_new_login_result_and_state_reach_this_machine(lab, cloud, account):
    run = launch_until_expiry(lab, account, "--local-steps=100", OUTPUT)
    status = run.wait_for_end()
    assert not machines(cloud)
    weights = undisturbed(lab, "--local-steps=100")
    assert (run.folder / "artifacts" / WEIGHTS).read_bytes() == weights
    assert status["exit"] == 2 and status["checkpoint_step"] < 100
    succeed(lab, "export", "job", "--out=state")
    assert (lab.folder / "state" / WEIGHTS).read_bytes() == weights

    account.log_in("second")
    succeed(lab, "launch", "--resume-run=job")
    assert account.read(f"out/{WEIGHTS}") == weights and run.status()["state"] == "SUCCEEDED"


@slow
def test_a_command_hands_a_newer_login_to_head_and_island(lab, cloud, account):
    account.guard_machines_too()
    run = launch_until_expiry(lab, account, "--local-steps=100000", OUTPUT)
    run.until(lambda: "cannot write the checkpoint" in island_log(cloud), "the refusal")
    account.use("reader")  # It cannot do the run's work.
    assert "did not get this shell's credentials" in lab("status", "job").stderr
    account.log_in("second")
    assert "now uses your newer credentials for aws" in lab("status", "job").stderr
    refused_at = run.status()["checkpoint_step"]

    account.use("first")  # A shell that still has the old login changes nothing.
    run.until(lambda: run.status()["checkpoint_step"] > refused_at + 30, "new checkpoints", 1)
    succeed(lab, "stop-run", "job")
    status = run.wait_for_end()
    assert status["exit"] == 0 and not machines(cloud)
    steps = status["delivered_step"]
    assert steps == status["trained_step"] == status["checkpoint_step"]
    assert json.loads(account.read("out/yeto_manifest.json"))["run"]["global_step"] == steps

    def holders():
        files = [one for one in run.folder.rglob("*") if one.is_file()]
        return [one for one in files if b"token-of-the" in one.read_bytes()]

    run.until(lambda: not holders(), "the removal of the login")


@slow
def test_an_island_is_kept_while_its_only_copy_takes_longer_than_a_stall(lab, cloud, account):
    make_model(lab.model, vocab_size=8000)  # Its state has 6 MB, which take 20 s to the relay.
    flags = "--local-steps=40", "--lora-r=64"
    timeouts = "--checkpoint-every=1", "--stall-timeout=24", *SHORT[2:]
    run = launch_until_expiry(lab, account, *flags, OUTPUT, timeouts=timeouts)
    lab.shell(
        "hub",
        "ip link set lo mtu 1500; tc qdisc add dev lo root handle 1: htb;"
        "tc class add dev lo parent 1: classid 1:1 htb rate 300000bps quantum 1500;"
        "tc qdisc add dev lo parent 1:1 pfifo limit 8;"
        "tc filter add dev lo parent 1: prio 1 u32 match ip dport 29401 0xffff flowid 1:1",
    )
    assert run.wait_for_end()["exit"] == 2 and not machines(cloud)
    weights = undisturbed(lab, *flags)
    assert (run.folder / "artifacts" / WEIGHTS).read_bytes() == weights
    succeed(lab, "export", "job", "--out=state")
    assert (lab.folder / "state" / WEIGHTS).read_bytes() == weights


def temporary_bucket(run):
    return re.search(r"s3://yeto-tmp-\w+", (run.folder / "run.json").read_text())[0]


@slow
def test_a_temporary_bucket_that_refuses_loses_nothing_and_is_deleted_later(lab, cloud, account):
    run = launch_until_expiry(lab, account, "--local-steps=100", "--output=job")
    bucket = temporary_bucket(run)
    run.expect_end("SUCCEEDED")
    assert not machines(cloud) and account.has_bucket(bucket)
    assert "is not deleted yet" in lab("status", "job").stderr
    weights = undisturbed(lab, "--local-steps=100")
    assert (run.output / WEIGHTS).read_bytes() == weights

    account.log_in("second")
    assert "warning" not in lab("status", "job").stderr and not account.has_bucket(bucket)
    succeed(lab, "export", "job", "--out=state")
    assert (lab.folder / "state" / WEIGHTS).read_bytes() == weights


@slow
def test_the_island_ends_itself_while_cloud_and_bucket_refuse(lab, cloud, account):
    account.guard_machines_too()
    run = launch_until_expiry(lab, account, "--local-steps=100", "--output=job")
    bucket = temporary_bucket(run)
    run.until(lambda: (run.output / WEIGHTS).exists(), "the result")
    run.until(lambda: not list(cloud.glob("*-l0-*/")), "the end of the island")

    account.log_in("second")
    run.expect_end("SUCCEEDED")
    assert not machines(cloud) and not account.has_bucket(bucket)
    assert (run.output / WEIGHTS).read_bytes() == undisturbed(lab, "--local-steps=100")


@slow
def test_a_new_login_completes_the_teardown_that_the_head_gave_up(lab, cloud, account):
    account.guard_machines_too()
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")  # Of the head, once it is woken.
    run = launch_until_expiry(lab, account, "--local-steps=100", "--output=job")
    bucket = temporary_bucket(run)
    switch_off(lab)
    run.until(lambda: not list(cloud.glob("*-l0-*/")), "the end of the island")
    (head,) = machines(cloud)
    state = head / "boot/run/state.json"
    run.until(lambda: json.loads(state.read_text())["outcome"], "the end of the training")
    # As the controller and the head's timer would after 20 minutes.
    kill_all(f"YETO_NODE={head}\0")
    gave_up = {"state": "TEARDOWN_INCOMPLETE", "exit": 5, "error": "not confirmed terminated"}
    state.write_text(json.dumps(json.loads(state.read_text()) | gave_up))
    (head / "stopped").touch()
    lab.shell("hub", "ip addr del 10.7.0.1/24 dev lan")

    account.log_in("second")
    run.expect_end("SUCCEEDED")
    assert not machines(cloud) and not account.has_bucket(bucket)
    assert (run.output / WEIGHTS).read_bytes() == undisturbed(lab, "--local-steps=100")


@slow
def test_a_stopped_run_resumes_from_the_state_that_the_bucket_refused(lab, cloud, account):
    flags = "--local-steps=100000", "--schedule=constant", "--warmup-steps=0"
    run = launch_until_expiry(lab, account, *flags, "--output=job", "--control-store=s3://runs/a")
    run.until(lambda: "the controller has the snapshot" in island_log(cloud), "a snapshot")
    succeed(lab, "stop-run", "job")
    status = run.wait_for_end()
    assert status["exit"] == 0 and status["delivered_step"] == status["trained_step"]
    assert not machines(cloud)

    account.log_in("second")
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")  # Of the second head.
    more = f"--local-steps={status['delivered_step'] + 5}"
    succeed(lab, "launch", "--resume-run=job", more, "--offline", "-y")
    run.expect_end("SUCCEEDED")
    log = succeed(lab, "logs", "job", "--island=0", "--tail=9999")
    assert f"{status['delivered_step']} steps" in log.rpartition("resuming from")[2].split("\n")[0]
    assert (run.output / WEIGHTS).read_bytes() == undisturbed(lab, more, *flags[1:])


@slow
def test_a_head_that_cannot_upload_keeps_the_result_for_a_machine_that_is_off(lab, cloud, account):
    (cloud / "timers").touch()
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")  # Of the head, once it is woken.
    run = launch_until_expiry(lab, account, "--local-steps=100", OUTPUT, "--orphan-timeout=10")
    switch_off(lab)
    (stopped,) = run.until(lambda: list(cloud.glob("*/stopped")), "the stop of the head")
    assert machines(cloud) == [stopped.parent]
    lab.shell("hub", "ip addr del 10.7.0.1/24 dev lan")

    account.log_in("second")
    assert "warning" not in lab("status", "job").stderr
    assert run.wait_for_end()["exit"] == 2 and not machines(cloud)
    succeed(lab, "launch", "--resume-run=job")
    assert account.read(f"out/{WEIGHTS}") == undisturbed(lab, "--local-steps=100")


@slow
def test_a_newer_hub_token_delivers_the_result(lab, cloud):
    start_service(lab, "private-hub")
    token = lab.folder / "hub-token"
    lab.env["PACED_STEP_SECONDS"] = "0.1"
    rented = [flag for flag in RENTED if flag != "--offline"]
    job = *JOB, "--island-backend=checkpointed_numpy", "--local-steps=100000"
    succeed(lab, "launch", *job, *rented, "--output=hf://org/tuned")
    run = RunOf(lab, "job", lab.folder / "job")
    run.wait_for_step(1)
    token.write_text("hf_ofTheNextLogin")
    lab.env["HF_TOKEN"] = token.read_text()
    assert "newer credentials for hub" in lab("stop-run", "job").stderr
    status = run.wait_for_end()
    assert status["exit"] == 0 and status["artifact"] == "hf://org/tuned"


@slow
def test_the_best_version_arrives_without_the_bucket(lab, account):
    best = ("--val-data=heldout.jsonl", "--eval-every=0.25", "--load-best-model-at-end")
    flags = "--local-steps=100", "--save-steps=80", *best
    run = launch_until_expiry(lab, account, *flags, "--output=job", "--control-store=s3://runs/a")
    run.expect_end("SUCCEEDED")
    assert (run.output / WEIGHTS).read_bytes() == undisturbed(lab, *flags)
    succeed(lab, "export", "job@80", "--out=saved")


@slow
def test_training_waits_while_nothing_can_be_saved(lab, cloud, account):
    succeed(lab, "launch", *JOB, *lab.backend, *RENTED, *SHORT, "--local-steps=100000", OUTPUT)
    run = RunOf(lab, "job", lab.folder / "job")
    run.until(lambda: run.json("status.json").get("durable_step"), "a checkpoint")
    head, island = machines(cloud)
    (head / "boot/run/islands/0").mkdir(parents=True, exist_ok=True)
    (head / "boot/run/islands/0/snapshots").touch()  # The head cannot create that folder.
    account.expire("first")
    run.until(lambda: "training waits" in island_log(cloud), "the pause")
    last_step = (island / "boot/islands/0/snapshots/last-step").read_text
    paused_at, attempts = last_step(), island_log(cloud).count("cannot write the checkpoint")
    run.until(lambda: island_log(cloud).count("cannot write the checkpoint") > attempts, "a retry")
    assert last_step() == paused_at

    account.log_in("second")
    succeed(lab, "logs", "job")
    run.until(lambda: last_step() != paused_at, "the next step")
    succeed(lab, "stop-run", "job")
    status = run.wait_for_end()
    assert status["exit"] == 0 and status["delivered_step"] == status["trained_step"]
