# SPDX-License-Identifier: Apache-2.0
"""One cloud's credentials are enough for a plan and a dry run, on the cloud of cloud_double.py."""

import json

import pytest
from shared.clouds.rented_fleet import cloud
from shared.runs.backend import NUMPY
from shared.runs.lab import lab
from shared.runs.resuming import succeed

assert lab and cloud  # fixtures

SERVICE_ACCOUNT = {"subject-credentials": {"private-key": "secret", "kid": "k", "sub": "s"}}
LOGINS = {
    "aws": {},
    "modal": {".modal.toml": '[default]\ntoken_id = "a"\ntoken_secret = "b"\nactive = true\n'},
    "nebius": {
        ".nebius/credentials.json": json.dumps(SERVICE_ACCOUNT),
        ".nebius/NEBIUS_TENANT_ID.txt": "tenant-1",
    },
    "runpod": {".runpod/config.toml": '[default]\napi_key = "secret"\n'},
    "verda": {".verda/config.json": '{"client_id": "me", "client_secret": "secret"}'},
}
PLAN = ("shape", "--model=llama31-8b", "--no-cache")


def log_in(lab, cloud, *names):
    (cloud / "logins").write_text(" ".join(names))
    if "aws" not in names:
        (lab.folder / ".aws/credentials").unlink()
    for file, text in (pair for name in names for pair in LOGINS[name].items()):
        (lab.folder / file).parent.mkdir(exist_ok=True)
        (lab.folder / file).write_text(text)


def head_of(lab, *flags):
    plan = succeed(lab, *PLAN, *flags)
    return next(line.split()[2] for line in plan.splitlines() if line.startswith("  head "))


@pytest.mark.parametrize("name", LOGINS)
def test_the_quick_start_asks_for_no_other_cloud(lab, cloud, name):
    log_in(lab, cloud, name)
    job = ("--model=model", "--data=rows.jsonl", "--seq-len=128", *NUMPY)
    plan = lab(*PLAN, "--budget=40")
    dry = lab("launch", *job, "--budget=40", "--max-cost=200", "--dry-run")
    for done in (plan, dry):
        assert done.returncode == 0, done.stderr
        shown = (done.stdout + done.stderr).replace("modal-", "")  # The names of flags.
        assert {other for other in LOGINS if other in shown} == {name}
    assert f"controller on the head node on {name}," in plan.stdout
    assert f'"syncer": "{name}' in dry.stdout


@pytest.mark.slow(reason="plans several times")
def test_the_head_is_on_the_islands_cloud_unless_another_is_named(lab, cloud):
    log_in(lab, cloud, "aws", "verda")
    assert head_of(lab, "--gpu=verda:1xh100") == "verda/FIN-02"
    for place in ("modal", "runpod/US", "verda"):
        assert head_of(lab, "--gpu=aws:8xh100", f"--syncer-region={place}") == place
    (cloud / "logins").write_text("verda")
    assert head_of(lab, "--gpu=verda:8xh100|aws:8xh100").startswith("verda")


@pytest.mark.slow(reason="plans several times")
def test_runpod_is_on_demand_unless_spot_is_asked_for(lab, cloud):
    log_in(lab, cloud, "runpod")
    row = {"region": "US", "zone": "US-CA-1", "instance_type": "1x_H100-SXM_SECURE", "count": 1}
    row |= {"accelerator": "H100-SXM", "vcpus": 20, "memory_gib": 125}
    (cloud / "offers").write_text(json.dumps([row | {"on_demand_usd_h": 3, "spot_usd_h": 1.8}]))
    for flags, is_spot in {
        ("--budget=5",): False,
        ("--gpu=runpod:1xh100",): False,
        ("--gpu=runpod:1xh100", "--spot"): True,
    }.items():
        done = lab(*PLAN, *flags)
        shown = done.stdout + done.stderr
        assert f"runpod/US, {'spot' if is_spot else 'on-demand'}" in shown
        assert ("is removing spot pods" in shown) == is_spot
