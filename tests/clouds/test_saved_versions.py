# SPDX-License-Identifier: Apache-2.0
"""Which versions leave a rented machine."""

import pytest
from shared.clouds.rented_fleet import cloud, machines
from shared.runs.faults import codes
from shared.runs.lab import lab
from shared.runs.resuming import succeed
from shared.runs.versions import export, launch, listed, write_noise

assert lab and cloud  # fixtures
pytestmark = pytest.mark.slow(reason="rents machines")

SAVING = "--offline -y --controller-poll=1 --save-steps=10 --save-total-limit=2"


@pytest.mark.parametrize("islands", [1, 2])
def test_only_the_versions_that_the_limit_keeps_are_uploaded(lab, cloud, islands):
    write_noise(lab)
    exchange = "--exchange=gradients" if islands > 1 else ""
    flags = f"{SAVING} --max-steps=60 --batch-examples=4 {exchange}"
    run = launch(lab, "job", f"{islands}*aws:1xl4@us-west-2", flags)
    run.expect_end("SUCCEEDED")
    events = [row["data"] for row in run.tape("metric") if row["data"].get("event") == "version"]
    assert [one["at_step"] for one in events if one.get("held")] == [10, 20, 30]
    versions = listed(run)
    assert list(versions) == [40, 50, "best", "last"] and not codes(run.status())
    assert [versions[step]["epoch"] for step in (40, 50)] == [20, 25]
    assert all(row["score"] for row in versions.values())


def test_a_stopped_run_uploads_the_versions_that_its_island_has_held(lab, cloud):
    write_noise(lab)
    run = launch(lab, "job", "aws:1xl4@us-west-2", f"{SAVING} --max-steps=100000")

    def is_third_held():
        held = [one.name for box in machines(cloud) for one in box.glob("boot/held-versions/*")]
        return max(held, default="") >= "step-000000030"

    run.until(is_third_held, "three versions")
    assert not any(cloud.glob("*/boot/run/versions/*"))
    succeed(lab, "stop-run", "job")
    status = run.wait_for_end()
    saved = [name for name in listed(run) if isinstance(name, int)]
    assert len(saved) == 2 and saved[-1] >= status["trained_step"] - 10
    assert "version_lost" not in codes(status) and export(run, saved[0]).is_dir()
