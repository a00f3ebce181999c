# SPDX-License-Identifier: Apache-2.0
"""Yeto, installed from the files of `make dist` and from a git URL, does the main job in a clean
environment without a compiler: on Python 3.14 with the lowest PyTorch that it accepts, and on
Python 3.15 with the highest.

The git URL installs the last commit, without uncommitted changes. The builds share ccache with
scripts/setup, so only the bindings are compiled again.
"""

import functools
import json
import os
import re
from contextlib import ExitStack
from fnmatch import fnmatch

import pytest
from clean_environments import ROOT, TORCH_BY_PYTHON, environment, run

import setup

pytestmark = pytest.mark.release(reason="builds Yeto, and installs PyTorch from PyPI twice")
TRAINING_TESTS = [
    "sft/test_training.py::test_loss_at_targets_equals_full_logits",
    "sft/test_optimize.py::test_an_update_does_not_depend_on_how_its_rows_are_split",
    "models/test_packing.py::test_rows_have_the_loss_and_gradients_that_they_have_alone",
    "models/test_attention.py::test_the_variable_length_kernel_is_given_rows_windows_and_sinks",
    "learner/test_shard.py::test_a_shared_out_model_gets_the_update_of_one_process",
    "learner/test_shard.py::test_a_shared_out_model_is_judged_asked_and_saved_whole",
    "learner/test_shard.py::test_ranks_may_use_different_parameters_and_continue_after_an_error",
    "learner/test_snapshot.py::test_a_killed_island_goes_on_bit_for_bit",
    "rl_training/test_rl_update.py::test_each_algorithm_makes_the_update_of_plain_autograd",
    "rl_training/test_rl_update.py::test_a_restored_snapshot_makes_a_bit_equal_next_round",
]
LOSSES = """
import json, sys, torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer
folder, rows, adapter = sys.argv[1:]
messages = json.loads(open(rows).readline())["messages"]
ids = AutoTokenizer.from_pretrained(folder).apply_chat_template(messages, return_dict=False)
ids, base = torch.tensor([ids]), AutoModelForCausalLM.from_pretrained(folder)
before = base(ids, labels=ids).loss.item()
print(before, PeftModel.from_pretrained(base, adapter)(ids, labels=ids).loss.item())
"""
THROUGH_THE_API = """
import json, sys, yeto
model, file, name = sys.argv[1:]
assert yeto.__file__.startswith(sys.prefix)
rows = list(map(json.loads, open(file)))
run = yeto.launch(
    gpu="2*local:1xcpu", model=model, data=rows, name=name, output=name, inner_lr=0.01,
    lockstep=True,
)
try:
    assert run.wait(timeout=900)["state"] == "SUCCEEDED"
finally:
    print(run.logs())
    run.down()
"""


@functools.cache
def distribution():
    run("make", "dist", cwd=ROOT)
    return ROOT / "dist"


class Installation:
    def __init__(self, venv, home):
        self.venv, self.home, self.python = venv, home, venv / "bin/python"
        self.variables = {"PATH": f"{venv}/bin", "HOME": str(home)}
        self.variables |= {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}

    def __call__(self, *command, **more):
        return run(*command, cwd=self.home, env=self.variables | more)

    def pip(self, *words):
        """With the user's index and compiler cache. pip's clone and the sdist lie in the home."""
        variables = setup.build_environment() | {"PATH": os.environ["PATH"]}
        variables |= {"TMPDIR": str(self.home), "CCACHE_BASEDIR": str(self.home)}
        variables.pop("PYTHONPATH", None)
        run(self.python, "-m", "pip", *words, cwd=self.home, env=variables)

    def install(self, source):
        install = ["install", "--no-deps", "--force-reinstall", "--no-cache-dir"]
        if source == "wheel":  # pip has no compiler on its PATH.
            wheels = ["--no-index", "--only-binary=:all:", f"--find-links={distribution()}"]
            self(self.python, "-m", "pip", *install, *wheels, "yeto")
            return
        werror = "--config-settings=cmake.define.YETO_WERROR=ON"  # as scripts/setup compiles
        target = (
            f"git+{ROOT.as_uri()}" if source == "git" else next(distribution().glob("*.tar.gz"))
        )
        self.pip(*install, werror, target)

    def fine_tune(self, name, inputs, **variables):
        """The main job. Returns the run's folder."""
        logs = self(self.python, "-c", THROUGH_THE_API, *inputs, name, **variables)
        status = json.loads(self("yeto", "status", name, "-o", "json"))
        assert status["state"] == "SUCCEEDED", logs
        assert [island["participation"] > 0 for island in status["islands"]] == [True, True]
        self("yeto", "verify", name, "--deep")
        before, after = map(float, self(self.python, "-c", LOSSES, *inputs, name).split())
        assert after < before - 0.1
        return self.home / ".yeto/runs" / name


@pytest.fixture(scope="module")
def installations(tmp_path_factory):
    """A function from the version of Python to its installation."""
    with ExitStack() as held:
        yield functools.cache(
            lambda version: Installation(
                held.enter_context(environment(version)), tmp_path_factory.mktemp("home")
            )
        )


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    from shared.models.chat_fixtures import make_model, talk, write_rows

    folder = tmp_path_factory.mktemp("inputs")
    rows = [talk(f"{number}: cat?", "The cat is green.") for number in range(120)]
    return make_model(folder / "model"), write_rows(folder / "rows.jsonl", rows)


def torch_of_islands(folder):
    manifests = sorted(folder.glob("islands/*/adapter/yeto_manifest.json"))
    return [json.loads(path.read_text())["code"]["torch"].partition("+")[0] for path in manifests]


def test_auditwheel_accepts_the_wheel():
    (wheel,) = distribution().glob("*.whl")
    verdict = run(setup.PYTHON, "-m", "auditwheel", "show", wheel)
    assert int(re.search(r'"manylinux_2_(\d+)_', verdict)[1]) <= 28
    assert "-cp312-abi3-manylinux_2_28" in wheel.name


@pytest.mark.parametrize(
    "version, source", [("3.14", "wheel"), ("3.15", "wheel"), ("3.14", "git"), ("3.15", "sdist")]
)
def test_two_islands_fine_tune_and_peft_loads_the_adapter(installations, inputs, version, source):
    yeto = installations(version)
    yeto.install(source)
    first, second = torch_of_islands(yeto.fine_tune(source, inputs))
    assert first == second and fnmatch(first, TORCH_BY_PYTHON[version])
    if source == "git":
        commit = run("git", "describe", "--always", "--abbrev=12", cwd=ROOT).strip()
        assert f"{commit}\0".encode() in (yeto.venv / "bin/yeto").read_bytes()


@pytest.mark.parametrize("version", TORCH_BY_PYTHON)
def test_training_is_right_at_both_ends_of_the_range_of_pytorch(installations, version):
    yeto = installations(version)
    yeto.install("wheel")
    tests = [ROOT / "tests" / name for name in TRAINING_TESTS]
    command = [yeto.python, "-m", "pytest", "-q", "-pno:cacheprovider", "-mnot slow", *tests]
    variables = {"PYTHONPATH": str(yeto.venv / "tools"), "PATH": f"{yeto.venv}/bin:/usr/bin:/bin"}
    said = yeto(*command, f"--basetemp={yeto.home}/tests", **variables)
    assert "skipped" not in said, said


def test_islands_with_different_versions_of_pytorch_merge_and_deliver(installations, inputs):
    low, high = map(installations, TORCH_BY_PYTHON)
    low.install("wheel")
    high.install("wheel")
    python = low.home / "python-by-island"
    python.write_text(
        f'#!/bin/sh\ncase "$*" in *--seat=1*) exec "{high.python}" "$@";; esac\n'
        f'exec "{low.python}" "$@"\n'
    )
    python.chmod(0o755)
    found = torch_of_islands(low.fine_tune("mixed", inputs, YETO_PYTHON=str(python)))
    assert list(map(fnmatch, found, TORCH_BY_PYTHON.values())) == [True, True], found


def test_a_snapshot_is_resumed_with_another_version_of_pytorch(installations, inputs, tmp_path):
    low, high = map(installations, TORCH_BY_PYTHON)
    flags = [f"--model={inputs[0]}", f"--data={inputs[1]}", f"--out-dir={tmp_path}"]
    high.install("wheel")
    high("yeto", "learner", *flags, "--local-steps=2")
    low.install("wheel")
    assert re.search("resuming from .*: 2 steps", low("yeto", "learner", *flags, "--local-steps=4"))
