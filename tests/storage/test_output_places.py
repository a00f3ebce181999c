# SPDX-License-Identifier: Apache-2.0
# ruff: noqa: F811
"""An output has one meaning however it is spelled, and belongs to one run."""

import json
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import cloud, machines  # noqa: F401
from shared.combinations import VARIANT
from shared.runs.faults import WEIGHTS
from shared.runs.islands import RunOf, islands  # noqa: F401
from shared.runs.lab import lab, processes_with  # noqa: F401
from shared.runs.resuming import succeed, use_home
from shared.strict_s3 import StrictS3

from yeto.bridge.credentials.login import CLOUD_OF_SCHEME

JOB = ("--model=./model", "--data=rows.jsonl")
SHAPE = ("shape", "--gpu=aws:1xh100", "--model=llama31-8b", "--tokens=60M", "--offline")
ENDLESS = "--epochs=100000"


class Objects(dict):
    """`after_put` may change what was just stored, as another writer would."""

    def after_put(self, key):
        pass

    def __setitem__(self, key, blocks):
        super().__setitem__(key, blocks)
        self.after_put(key)


@pytest.fixture
def s3(islands):
    with StrictS3() as server:
        server.objects = Objects()
        islands.env |= {"AWS_ENDPOINT_URL": server.url, "AWS_EC2_METADATA_DISABLED": "true"}
        islands.env |= {"AWS_ACCESS_KEY_ID": "writer", "AWS_SECRET_ACCESS_KEY": "secret"}
        yield server


def launch(yeto, name, *flags):
    return yeto("launch", *JOB, *yeto.backend, "--gpu=local:1xcpu", f"--name={name}", *flags)


def train(yeto, name, *flags):
    done = launch(yeto, name, "--local-steps=3", "--wait", *flags)
    assert done.returncode == 0, done.stderr


def test_every_spelling_of_an_output_gives_one_plan(islands):
    def plan(output):
        return succeed(islands, *SHAPE, f"--output={output}")

    folder = plan("/data/an adapter")
    assert plan("file:///data/an%20adapter") == plan("FILE://localhost/data/an adapter") == folder
    assert plan("S3://team/a") == plan("s3://team/a") != folder


def test_a_misspelled_url_is_refused_and_never_becomes_a_folder(islands):
    for place in ("s4://a/b", "gcs://a", "s3_a://a", "S3:/a", "s3:a/b", "memory://a", "file://a"):
        for line in ((*SHAPE, "--output"), ("export", "job", "--to"), ("export", "job", "--out")):
            done = islands(*line, place)
            assert done.returncode and "URL" in done.stderr, (line, place, done.stderr)
    assert "not a URL" in islands("export", "job", "--out=s3://a/b").stderr
    for scheme in CLOUD_OF_SCHEME.keys() - {"modal"}:
        assert "scheme" not in islands("export", "job", f"--to={scheme}://a/b").stderr


@VARIANT
@pytest.mark.parametrize("spelling", [str, Path.as_uri])
def test_a_rented_run_delivers_a_folder_on_this_machine(lab, cloud, spelling):
    rented = ("--gpu=aws:1xl4@us-west-2", "--offline", "-y", "--controller-poll=1", "--name=job")
    out = lab.folder / "disk/out"
    succeed(
        lab, "launch", *JOB, *lab.backend, *rented, "--local-steps=3", f"--output={spelling(out)}"
    )
    (head,) = cloud.glob("*-head-a0")
    (head / "disk/only-on-the-head").touch()
    seen = [Path(f"/proc/{pid}/root{out.parent}") for pid in processes_with(f"YETO_NODE={head}\0")]
    assert any((disk / "only-on-the-head").exists() for disk in seen)

    run = RunOf(lab, "job", out)
    run.expect_end("SUCCEEDED")
    succeed(lab, "verify", out, "--deep")
    assert json.loads((run.folder / "run.json").read_text())["output"] == str(out)
    assert [one.name for one in out.parent.iterdir()] == ["out"] and not machines(cloud)


@pytest.mark.parametrize("exists", [True, False])
def test_an_output_that_is_a_link_stays_one_and_its_target_gets_the_result(islands, exists):
    link, target = islands.folder / "out", islands.folder / "disk/out"
    (target if exists else target.parent).mkdir(parents=True)
    link.symlink_to("disk/out")
    train(islands, "job", "--output=out")
    assert link.is_symlink()
    succeed(islands, "verify", target)
    succeed(islands, "export", "job", f"--to={target.with_name('a copy').as_uri()}")
    succeed(islands, "verify", target.with_name("a copy"))


def test_a_folder_belongs_to_the_run_that_was_launched_first(islands):
    assert launch(islands, "first", ENDLESS, "--output=out").returncode == 0
    (islands.folder / "link").symlink_to(".")
    for same in ("out", "link/out/", "out/inner"):
        done = launch(islands, "second", f"--output={same}")
        assert done.returncode and "run first will deliver" in done.stderr, done.stderr
    succeed(islands, "down", "first", "-y", "--discard-artifact")
    train(islands, "second", "--output=out")


@VARIANT
def test_a_bucket_belongs_to_one_run_also_for_other_machines_and_exports(islands, s3):
    output = "--output=s3://runs/out"
    first_home = islands.env["YETO_HOME"]
    assert launch(islands, "first", ENDLESS, output).returncode == 0
    use_home(islands, "desktop")
    done = launch(islands, "second", output)
    assert done.returncode and "will deliver its result there" in done.stderr
    train(islands, "third")
    done = islands("export", "third", "--to=s3://runs/out")
    assert done.returncode and "will deliver its result there" in done.stderr

    islands.env["YETO_HOME"] = first_home
    succeed(islands, "down", "first", "-y", "--discard-artifact")
    assert not s3.objects
    use_home(islands, "desktop")
    train(islands, "second", output)
    manifest = json.loads(b"".join(s3.objects["out/yeto_manifest.json"]))
    assert {key[4:] for key in s3.objects} == {*manifest["files"], "yeto_manifest.json"}


@VARIANT
def test_an_upload_is_compared_by_content_and_only_its_own_run_continues_it(islands, s3):
    train(islands, "first", "--output=first")
    train(islands, "second", "--lr=0.01")
    weights = (islands.folder / "first" / WEIGHTS).read_bytes()

    def replace_weights(key):
        if key == "out/yeto_manifest.json":
            s3.objects[f"out/{WEIGHTS}"] = [weights[:-4] + b"else"]

    s3.objects.after_put = replace_weights
    done = islands("export", "first", "--to=s3://runs/out")
    assert done.returncode and "has other content" in done.stderr
    s3.objects.after_put = lambda key: None

    for claim in [key for key in s3.objects if "yeto_claim" in key]:
        del s3.objects[claim]
    done = islands("export", "second", "--to=s3://runs/out")
    assert done.returncode and "unfinished upload" in done.stderr
    succeed(islands, "export", "first", "--to=s3://runs/out")
    assert b"".join(s3.objects[f"out/{WEIGHTS}"]) == weights
