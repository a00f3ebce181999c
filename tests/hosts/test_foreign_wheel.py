# SPDX-License-Identifier: Apache-2.0
"""Goal: a submitter whose wheel does not fit, such as a Mac, can launch or is told before renting.

Method: a stand-in for Python gives the packed wheel a Mac's tag, and sources that compile nothing.
"""

import re
import shutil
import sys
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import LAUNCH, cloud
from shared.prebuilt import OFFLINE_PIP, ROOT
from shared.runs.cli_fakes import write_program
from shared.runs.lab import Lab, lab, without_yeto

assert lab and cloud  # fixtures

ON_A_MAC = """#!/bin/sh
[ "$2" = yeto.wheel ] || exec {python} "$@"
PYTHONPATH={root}/tests exec {own} -c '
import sys, pathlib
from shared import prebuilt
from yeto import wheel
wheel.platform_tag = lambda _: "macosx_14_0_arm64"
wheel.SOURCES = "{sources}"
if sys.argv[3] == "--check":
    print(wheel.check(sys.argv[4:]), end="")
else:
    wheel.pack(folder := pathlib.Path(sys.argv[3]))
    prebuilt.make_foreign(next(folder.glob("*macosx*.whl")), prebuilt.cmake_project())
' "$@"
"""


def submit_from_a_mac(lab: Lab, sources: str = "sources.tar.gz") -> None:
    python = lab.env.get("YETO_PYTHON", sys.executable)
    text = ON_A_MAC.format(python=python, own=sys.executable, root=ROOT, sources=sources)
    lab.env["YETO_PYTHON"] = str(write_program(lab.folder / f"mac-{sources}", text))


@pytest.mark.slow(reason="a long test of a rare case")
def test_a_build_or_a_refusal_is_told_before_the_price_question(lab: Lab, cloud: Path) -> None:
    def start_up_minutes() -> int:
        plan = lab(*LAUNCH, "--gpu=aws:1xl4").stderr
        return int(re.findall(r"(\d+) minutes of start-up", plan)[0])

    usual = start_up_minutes()
    submit_from_a_mac(lab)
    assert start_up_minutes() == usual + 15
    assert "build Yeto from source" in lab(*LAUNCH, "--gpu=aws:1xl4").stderr
    assert "build Yeto from source" in lab(*LAUNCH, "--gpu=aws:1xl4", "--dry-run").stdout
    submit_from_a_mac(lab, sources="none")
    done = lab(*LAUNCH, "--gpu=aws:1xl4", "--dry-run")
    assert "E_SETUP" in done.stderr and "macosx_14_0_arm64" in done.stderr
    assert "YETO_WHEELS" in done.stderr and not any(cloud.iterdir())


@pytest.mark.slow(reason="two hosts install Yeto")
def test_the_head_builds_the_wheel_and_gives_it_to_its_islands(lab: Lab) -> None:
    bare = without_yeto(lab) | OFFLINE_PIP | {"PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    lab.add_host("box1", **bare)
    lab.add_host("box2", **bare)
    submit_from_a_mac(lab)
    run = lab.launch("mac", "ssh:1xcpu@box2", "--syncer-region=ssh:box1", "--epochs=1")
    run.expect_end("SUCCEEDED")
    assert list(lab.folder.glob("box1/.yeto/envs/*/built/*linux*.whl"))
    assert list(lab.folder.glob("box2/.yeto/envs/*/ready"))
    assert not list(lab.folder.glob("box2/.yeto/envs/*/built"))

    assert "from source" not in lab(*LAUNCH, "--gpu=ssh:1xcpu@box2", "--dry-run").stdout
    shutil.rmtree(lab.folder / "box1/.yeto/envs")
    run = lab.launch("again", "ssh:1xcpu@box2", "--syncer-region=ssh:box1", "--epochs=1")
    run.expect_end("SUCCEEDED")
    assert not list(lab.folder.glob("box1/.yeto/envs/*/built"))
    assert len(list(lab.folder.glob("box2/.yeto/envs/*"))) == 1, "its packages are used again"
