# SPDX-License-Identifier: Apache-2.0
"""A rented run without a bucket gets a temporary one, which is deleted once the run is downloaded.

Real processes on the cloud of cloud_double.py, with moto as its S3.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from urllib.error import HTTPError
from urllib.request import OpenerDirector

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.clouds.rented_fleet import LAUNCH, cloud, machines, switch_off
from shared.clouds.services import start_service
from shared.runs.cli_fakes import until, write_program
from shared.runs.islands import Islands, RunOf
from shared.runs.lab import kill_all, lab
from shared.runs.resuming import succeed
from shared.runs.shape_fixtures import dry_run, model

from yeto.bridge.credentials import aws
from yeto.bridge.stores import METHODS
from yeto.errors import YetoError

assert lab and cloud and dry_run and model  # fixtures
slow = pytest.mark.slow(reason="starts moto and rented runs")

JOB = (*LAUNCH, "--name=job", "--output=out")
RENTED = ("--gpu=aws:1xl4@us-west-2", "--controller-poll=1", "-y")
WEIGHTS = "adapter_model.safetensors"
LIST = """
import boto3, json
s3 = boto3.client("s3")
names = [one["Name"] for one in s3.list_buckets()["Buckets"] if one["Name"] != "runs"]
listed = {name: s3.list_objects_v2(Bucket=name).get("Contents", []) for name in names}
print(json.dumps({name: [one["Key"] for one in found] for name, found in listed.items()}))
"""


def buckets(lab):
    command = [*lab.enter("hub"), sys.executable, "-c", LIST]
    return json.loads(subprocess.check_output(command, env=lab.env))


def stored_step(lab):
    keys = [key for found in buckets(lab).values() for key in found if "/syncer/" in key]
    steps = [key.split("step-")[1].split(".")[0] for key in keys if key.endswith("MANIFEST.json")]
    return max(map(int, steps), default=0)


def trained_here(folder, *flags):
    folder.mkdir()
    succeed(Islands(folder), *JOB, "--gpu=local:1xcpu", "--wait", *flags)
    return (folder / "out" / WEIGHTS).read_bytes()


def launch(lab, *flags, service="s3"):
    start_service(lab, service)
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")  # of the second head
    said = succeed(lab, *JOB, *RENTED, *flags)
    (name,) = buckets(lab)
    assert f"the temporary bucket s3://{name} in us-west-2" in said
    return RunOf(lab, "job", lab.folder / "out")


def test_only_a_run_without_a_lasting_place_gets_one(dry_run, model):
    def store(*flags):
        done = dry_run("launch", f"--model={model}", *flags)
        assert done.returncode == 0, done.stdout + done.stderr
        flags = json.loads(done.stdout)["flags"]
        assert "cache-store" not in flags or "yeto-tmp" not in flags["cache-store"]["text"]
        return flags.get("control-store", {}).get("text", "")

    assert store("--gpu=aws:1xh100").startswith("s3://yeto-tmp-")
    assert store("--gpu=gcp:1xl4", "--syncer-region=gcp").startswith("gs://yeto-tmp-")
    assert store("--gpu=aws:1xh100", "--output=s3://runs/out") == "s3://runs/yeto-runs"
    assert store("--gpu=aws:1xh100", "--output=hf://org/name") == ""
    assert store("--gpu=aws:1xh100", "--no-temporary-bucket") == ""


def test_a_head_that_cannot_stop_needs_a_store_or_no_limit(dry_run, model):
    job = ("launch", f"--model={model}", "--gpu=lambda:1xh100", "--syncer-region=lambda")
    refused = dry_run(*job)
    assert refused.returncode != 0 and "beyond any cost limit" in refused.stdout
    for remedy in ("--control-store=s3://runs/a", "--max-cost=none"):
        assert dry_run(*job, remedy).returncode == 0


def test_a_finished_run_is_in_its_folder_and_the_bucket_is_gone(lab, cloud, tmp_path):
    flags = ("--local-steps=6", "--save-steps=2")
    run = launch(lab, *flags)
    run.expect_end("SUCCEEDED")
    assert not buckets(lab) and not machines(cloud)
    assert (run.output / WEIGHTS).read_bytes() == trained_here(tmp_path / "here", *flags)
    assert "global step 6" in succeed(lab, "export", "job", "--out=last")
    succeed(lab, "export", "job", "--version=4", "--out=earlier")
    assert (lab.folder / "earlier" / WEIGHTS).exists()
    assert "warning" not in lab("down", "job").stderr


@slow
def test_training_survives_the_loss_of_all_machines_while_this_one_is_off(lab, cloud, tmp_path):
    lab.env["PACED_STEP_SECONDS"] = "0.5"
    run = launch(lab, "--local-steps=40", "--checkpoint-every=1")
    switch_off(lab)
    until(lambda: stored_step(lab) >= 3, "a checkpoint in the bucket", 120)
    for machine in machines(cloud):
        kill_all(f"YETO_NODE={machine}\0")
        shutil.rmtree(machine)
    step = stored_step(lab)
    assert step < 40

    succeed(lab, "down", "job")
    assert not buckets(lab)
    assert f"global step {step}" in succeed(lab, "export", "job", "--out=saved")
    (tmp_path / "here").mkdir()
    here = Islands(tmp_path / "here")
    succeed(
        here,
        *JOB,
        "--gpu=local:1xcpu",
        "--wait",
        "--local-steps=40",
        "--save-steps=1",
        "--save-total-limit=40",
    )
    succeed(here, "export", "job", f"--version={step}", "--out=same")
    saved, same = (
        load_file(lab.folder / "saved" / WEIGHTS),
        load_file(here.folder / "same" / WEIGHTS),
    )
    np.testing.assert_equal(saved, same)

    del lab.env["PACED_STEP_SECONDS"]
    assert f"checkpoint of step {step}" in succeed(lab, "launch", "--resume-run=job", "-y")
    assert len(buckets(lab)) == 1
    run.expect_end("SUCCEEDED")
    assert not buckets(lab) and not machines(cloud)
    assert run.status()["delivered_step"] == 40


@slow
def test_a_head_leaves_its_result_in_the_bucket_and_terminates(lab, cloud, tmp_path):
    (cloud / "timers").touch()
    run = launch(lab, "--local-steps=6", "--orphan-timeout=10")
    switch_off(lab)
    until(lambda: not machines(cloud), "all machines end", 300)
    assert stored_step(lab) == 6 and not run.output.exists()
    run.expect_end("SUCCEEDED")
    assert not buckets(lab)
    assert (run.output / WEIGHTS).read_bytes() == trained_here(tmp_path / "here", "--local-steps=6")


@slow
def test_a_bucket_stays_until_its_checkpoint_could_be_downloaded(lab, cloud):
    run = launch(lab, "--local-steps=6")
    (run.folder / "far/bucket-to-delete").mkdir()  # As on a full disk, it cannot be written.
    run.expect_end("SUCCEEDED")
    assert stored_step(lab) == 6 and "is not deleted yet" in lab("status", "job").stderr
    (run.folder / "far/bucket-to-delete").rmdir()
    run.status()
    assert not buckets(lab)
    assert "global step 6" in succeed(lab, "export", "job", "--out=last")


@slow
def test_a_launch_that_fails_leaves_neither_bucket_nor_machine(lab, cloud):
    start_service(lab, "s3")
    impatient = ("--recover-timeout=1", "--offer-timeout=1")
    sold_out = lab(*JOB, *RENTED, "--syncer-region=aws/us-east-2", *impatient)
    assert "cannot start the head node" in sold_out.stderr
    assert not buckets(lab) and not machines(cloud)

    lab.env["AWS_ENDPOINT_URL"] = "http://127.0.0.1:9"
    refused = lab(*JOB, *RENTED)
    assert "cannot create a temporary bucket" in refused.stderr and not machines(cloud)


@slow
def test_a_launch_waits_while_s3_denies_that_the_new_bucket_exists(lab, cloud):
    launch(lab, "--local-steps=2", service="late-s3").expect_end("SUCCEEDED")
    assert not buckets(lab) and not machines(cloud)


@slow
def test_a_new_bucket_that_cannot_be_used_is_deleted(lab, cloud):
    start_service(lab, "closed-s3")
    refused = lab(*JOB, *RENTED)
    assert not buckets(lab) and not machines(cloud)
    assert "AccessDenied" in refused.stderr and "--no-temporary-bucket" in refused.stderr


def test_the_region_of_a_bucket_that_aws_does_not_know_yet_is_asked_again(tmp_path, monkeypatch):
    answers = [(404, {}), (403, {"x-amz-bucket-region": "eu-north-1"})]

    def refuse(_, request, timeout):
        status, headers = answers.pop(0)
        raise HTTPError(request.full_url, status, "", headers, None)

    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path)})
    monkeypatch.setattr(OpenerDirector, "open", refuse)
    assert [aws.bucket_region("yeto-tmp-new", 1) for _ in range(3)] == [None, *["eu-north-1"] * 2]


def test_a_bucket_on_google_cloud_is_in_the_machines_project_and_needs_no_gcloud_on_the_path(
    tmp_path, monkeypatch
):
    def project(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        METHODS["create_bucket"](url="gs://yeto-tmp-1", region="us-east4")
        return re.findall(r"--project=(\S+)", (tmp_path / "line").read_text())

    (tmp_path / "google-cloud-sdk/bin").mkdir(parents=True)
    script = f'#!/bin/sh\necho "$@" >{tmp_path}/line\n'
    write_program(tmp_path / "google-cloud-sdk/bin/gcloud", script)
    (tmp_path / "key.json").write_text('{"project_id": "of-key"}')
    (tmp_path / "sky.yaml").write_text("workspaces: {default: {gcp: {project_id: of-workspace}}}")
    for name in list(os.environ):
        if name.startswith(("GOOGLE_", "GCLOUD_", "CLOUDSDK_", "SKYPILOT_")):
            monkeypatch.delenv(name)
    assert project(HOME=str(tmp_path), PATH=str(tmp_path)) == []
    assert project(GOOGLE_APPLICATION_CREDENTIALS=f"{tmp_path}/key.json") == ["of-key"]
    assert project(GOOGLE_CLOUD_PROJECT="of-variable") == ["of-variable"]
    assert project(SKYPILOT_CONFIG=f"{tmp_path}/sky.yaml") == ["of-workspace"]


def test_a_bucket_on_google_cloud_is_private_and_a_refusal_keeps_its_cause(tmp_path, monkeypatch):
    script = f'#!/bin/sh\necho "$@" >{tmp_path}/line\n[ -z "$DENIED" ] || ! echo "$DENIED" >&2\n'
    write_program(tmp_path / "gcloud", script)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    METHODS["create_bucket"](url="gs://yeto-tmp-1", region="us-east4")
    words = set((tmp_path / "line").read_text().split())
    assert {"create", "--location=us-east4", "--public-access-prevention"} <= words
    monkeypatch.setenv("DENIED", "no storage.buckets.create access")
    with pytest.raises(YetoError, match="storage.buckets.create"):
        METHODS["create_bucket"](url="gs://yeto-tmp-1", region="us-east4")
