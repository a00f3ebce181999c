# SPDX-License-Identifier: Apache-2.0
"""Goal: docs/guide/shared_run.md works as it stands.

Method: each section's commands are typed in the network namespace of its machine, which has a home
of its own. The islands train a tiny model with the NumPy backend.
"""

import os
import re
from pathlib import Path

import pytest
from shared.models.chat_fixtures import talk, write_rows
from shared.runs.backend import NUMPY
from shared.runs.cli_fakes import until, write_program
from shared.runs.doc_page import DocPage, commands_of
from shared.runs.islands import RunOf
from shared.runs.lab import Lab, lab

assert lab  # a fixture

MACHINES = {"On the box": "hub", "In the office": "box1", "At home": "box2"}


@pytest.mark.slow(reason="a whole run on three machines")
def test_the_page_works(lab: Lab) -> None:
    lab.add_machine("box1")
    lab.add_machine("box2")
    rows = [talk(f"Question {i}?", f"Answer number {i}.") for i in range(800)]
    (lab.folder / "bin").mkdir()
    write_program(
        lab.folder / "bin/yeto",
        f'#!/bin/sh\n[ "$1" = launch ] && set -- "$@" {" ".join(NUMPY)}\nexec {lab.native} "$@"\n',
    )
    page = DocPage("guide/shared_run.md", lab.folder / "empty")
    page.env = lab.env | {
        "PATH": f"{lab.folder}/bin{os.pathsep}{page.env['PATH']}",
        "BOX": "10.7.0.1",
        "MODEL": str(lab.model),
        "DATA": str(write_rows(lab.folder / "many.jsonl", rows)),
        "PACED_STEP_SECONDS": "0.2",
    }
    for place, section in re.findall(r"^## ([^\n:]+):(.*?)(?=^## |\Z)", page.text, re.M | re.S):
        machine = MACHINES[place]
        page.wrapper = lab.enter(machine)
        page.env["YETO_HOME"] = str(lab.home if machine == "hub" else lab.folder / machine)
        for block in re.findall(r"```console\n(.*?)```", section, re.S):
            for command, shown in commands_of(block):
                page.expect(command, shown)

    run = RunOf(lab, "shared", Path("adapter"))
    run.expect_end("SUCCEEDED")
    assert {island["name"] for island in run.status()["islands"]} == {"office", "home"}
    assert any(len(row["responded"]) == 2 for row in run.tape("round"))
    until(lambda: not any(lab.folder.glob("box?/nodes/*")), "the machines' folders are deleted")
