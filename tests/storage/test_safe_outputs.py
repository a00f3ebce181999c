# SPDX-License-Identifier: Apache-2.0
"""A launch publishes and replaces nothing unasked, and learns of a refusal before it trains."""

import json

import pytest
from shared.hub_server import hub
from shared.runs.islands import islands
from shared.s3_server import s3

from yeto.bridge import store

__all__ = ["hub", "islands", "s3"]  # fixtures

READ_BY_ALL = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}


@pytest.fixture
def launcher(islands, hub, tmp_path):
    islands.env |= {k: v for k, v in hub.environment(tmp_path).items() if k.startswith("HF_")}
    islands.env["HF_TOKEN"] = "hf_x"
    return islands


def refusal(islands, *flags):
    job = ("--gpu=local:1xcpu", f"--model={islands.model}", f"--data={islands.rows}")
    done = islands("launch", "--name=refused", *job, *islands.backend, *flags)
    assert done.returncode != 0 and not (islands.home / "runs/refused").exists(), done.stdout
    return done.stderr


def train(islands, name, *flags):
    run = islands.launch(name, 1, "--local-steps=2", *flags, output="hf://org/tuned")
    run.expect_end("SUCCEEDED")
    return (run.folder / "artifacts/yeto_manifest.json").read_bytes()


def test_publishing_and_replacing_each_need_their_flag(launcher, hub):
    hub.add("org/tuned", there := {"README.md": b"Coming soon."})
    hub.public.add("org/tuned")
    assert "--hf-public" in refusal(launcher, "--output=hf://org/tuned")
    assert list(there) == ["README.md"]
    first = train(launcher, "first", "--hf-public")
    assert "--hf-replace" in refusal(launcher, "--output=hf://org/tuned", "--hf-public")
    assert there["yeto_manifest.json"] == first
    assert train(launcher, "second", "--hf-public", "--hf-replace") == there["yeto_manifest.json"]

    export = ("export", "first", "--to=hf://org/tuned")
    assert "--hf-public" in launcher(*export, "--hf-replace").stderr
    assert "--hf-replace" in launcher(*export, "--hf-public").stderr
    assert launcher(*export, "--hf-public", "--hf-replace").returncode == 0
    assert json.loads(there["yeto_manifest.json"])["run"]["id"] == json.loads(first)["run"]["id"]

    resume = ("launch", "--local-steps=4", "--output=hf://org/tuned", "--wait")
    resumed = launcher(*resume, "--resume-run=first")
    assert resumed.returncode == 0, resumed.stderr
    assert json.loads(there["yeto_manifest.json"])["run"]["global_step"] == 4


@pytest.mark.parametrize("exists", [False, True])
def test_a_member_who_may_only_read_is_refused_at_launch(launcher, hub, exists):
    hub.role_in_team = "read"
    if exists:
        hub.add("Team/tuned", {})
    assert "E_CREDENTIALS" in refusal(launcher, "--output=hf://Team/tuned")


def test_full_storage_is_refused_at_launch(launcher, hub):
    hub.is_full = True
    assert "storage limit reached" in refusal(launcher, "--output=hf://org/tuned")


def test_a_dry_run_creates_no_repository(launcher, hub):
    launcher.launch("dry", 1, "--dry-run", output="hf://org/tuned")
    assert not hub.files


def open_a_prefix(s3):
    s3.check_signatures(False)  # moto then follows the bucket's policy.
    rule = READ_BY_ALL | {"Resource": "arn:aws:s3:::runs/open/*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [rule]})
    s3._client("s3", "any", "any").put_bucket_policy(Bucket="runs", Policy=policy)


@pytest.mark.parametrize("flag", ["output", "control-store", "cache-store", "checkpoint-copy"])
def test_a_public_bucket_is_refused(islands, s3, flag):
    open_a_prefix(s3)
    islands.env |= {k: v for k, v in s3.environment().items() if k.startswith("AWS_")}
    assert "the bucket is public" in refusal(islands, f"--{flag}=s3://runs/open/a")
    assert s3.keys("open") == []
    islands.launch("dry", 1, "--dry-run", "--checkpoint-copy=s3://runs/closed/a")


@pytest.mark.parametrize("is_open", [True, False])
def test_a_public_bucket_of_google_is_recognized(s3, monkeypatch, is_open):
    """obstore uses the XML API of Google Cloud Storage, whose object requests are those of S3."""
    open_a_prefix(s3)
    monkeypatch.setenv("GOOGLE_BASE_URL", s3.url)
    monkeypatch.setenv("GOOGLE_BEARER_TOKEN", "token")
    url = "gs://runs/open/a" if is_open else "gs://runs/closed/a"
    assert store.is_public(url) == {"public": is_open}
