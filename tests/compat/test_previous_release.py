# SPDX-License-Identifier: Apache-2.0
"""The previous release's examples and tutorial do the same today, under that release's recipe."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import previous_release
import pytest
from release_comparison import Installation, differences
from release_jobs import CORRECTED, EXAMPLES, NOT_RUN, make_inputs, tutorial
from shared import engine_envs

pytestmark = pytest.mark.release(reason="builds the previous release, and trains everything twice")


def install_previous(folder):
    wheel = previous_release.wheel_of(previous_release.newest_commit())
    python = previous_release.install(wheel, folder)
    code = "from yeto import _core; print(_core.flags.LATEST_RECIPE_VERSION, _core.__file__)"
    recipe, module = previous_release.output_of(python, "-c", code).split(maxsplit=1)
    assert Path(module).is_relative_to(folder)
    return Installation(python, recipe)


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return install_previous(tmp_path_factory.mktemp("previous"))


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    commit = previous_release.newest_commit()
    previous_release.unpack(commit, folder, "examples", "docs/guide/tutorial.md")
    make_inputs(folder)
    return folder


@pytest.mark.parametrize("name", [*EXAMPLES, "tutorial"])
def test_both_versions_do_the_same(previous, inputs, tmp_path, name):
    commands = EXAMPLES.get(name) or tutorial(inputs)
    packages = str(engine_envs.install("notebook")) if name == "notebook" else ""
    old = previous.observe(commands, inputs, tmp_path / "job", packages)
    assert {one["exit"] for one in old["commands"]} == {0}
    assert old["results"] or name == "plans"
    for result in old["results"].values():  # An untrained adapter has only zeros in lora_B.
        assert any(one.any() for key, one in result["weights"].items() if "lora_A" not in key)

    today = replace(previous, python=Path(sys.executable))
    new = today.observe(commands, inputs, tmp_path / "job", packages)
    found = [one for one in differences(old, new) if not re.search("|".join(CORRECTED), one)]
    assert not found, "\n".join(found)


def test_no_example_is_forgotten(inputs):
    commands = " ".join(command for job in EXAMPLES.values() for command in job)
    commands += " examples/numpy_backend/numpy_backend.py"  # It is named as a module.
    files = [
        file for file in inputs.glob("examples/**/*.*") if file.suffix not in (".md", ".jsonl")
    ]
    names = {str(file.relative_to(inputs)) for file in files}
    assert {name for name in names if name not in commands} == set(NOT_RUN)


def test_a_planted_difference_is_found(previous, inputs, tmp_path):
    """A second installation ignores --rl-limit-reward, which changes no plan or exit code."""
    changed = install_previous(tmp_path / "changed")
    (file,) = tmp_path.glob("changed/lib/*/site-packages/yeto/rl/rewards/__init__.py")
    file.write_text(file.read_text().replace("options.rl_limit_reward", "0.0"))
    commands = EXAMPLES["environment"][1:]
    old, new = (one.observe(commands, inputs, tmp_path / "job") for one in (previous, changed))
    found = "\n".join(differences(old, new))
    print(found)
    assert "/round 1/reward" in found and "/results/limited/weights/" in found
    assert "/commands/" not in found
