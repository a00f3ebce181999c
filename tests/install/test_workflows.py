# SPDX-License-Identifier: Apache-2.0
"""The files in .github are valid, and name commands that exist."""

import re
import shutil

import pytest
import yaml
from clean_environments import ROOT, run
from shared.runs.command_lines import parse_errors


@pytest.mark.parametrize("target", ["test", "dist"])
def test_each_workflow_calls_its_make_target(target):
    workflow = yaml.safe_load((ROOT / f".github/workflows/{target}.yml").read_text())
    assert {"run": f"make {target}"} in workflow["jobs"][target]["steps"]
    assert f"scripts/{target}" in run("make", "--dry-run", target, cwd=ROOT)


def test_the_bug_form_requires_the_self_test(tmp_path):
    form = yaml.safe_load((ROOT / ".github/ISSUE_TEMPLATE/bug.yml").read_text())
    (field,) = (field for field in form["body"] if field.get("id") == "self-test")
    command = re.search("`(yeto .*?)`", field["attributes"]["description"])[1].split()
    assert field["validations"]["required"] and "--self-test" in command
    assert not parse_errors(command, tmp_path)


@pytest.mark.release(reason="installs actionlint from conda-forge")
def test_actionlint_accepts_the_workflows(tmp_path):
    program = shutil.which("actionlint")
    if not program:
        run("micromamba", "create", "-y", "-p", tmp_path / "env", "-c", "conda-forge", "actionlint")
        program = tmp_path / "env/bin/actionlint"
    assert run(program, cwd=ROOT) == ""
