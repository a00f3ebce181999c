# SPDX-License-Identifier: Apache-2.0
"""A package that an NVIDIA GPU needs is named before any weights are fetched."""

import os
import subprocess
import sys

import pytest

from setup_python import extras
from yeto import preflight
from yeto.learner.checks import cuda_packages
from yeto.learner.options import parse
from yeto.node_install import Gpu


@pytest.fixture
def installed(monkeypatch):
    modules = set()
    monkeypatch.setattr(cuda_packages, "find_spec", modules.__contains__)
    return modules


def report(*flags):
    return cuda_packages.report(parse(["--check", "--model=m", "--data=d", *flags]))


@pytest.mark.parametrize(
    "flag, kind, package",
    [
        ("--base-quantization=nf4", "required", "bitsandbytes"),
        ("--optimizer=adamw-8bit", "required", "bitsandbytes"),
        ("--kernel-backend=liger", "required", "liger-kernel"),
        ("--kernel-backend=auto", "recommended", "liger-kernel"),
        ("--kernel-backend=native", "recommended", "flash-linear-attention"),
    ],
)
def test_a_missing_package_is_named_with_an_extra_that_has_it(installed, flag, kind, package):
    found = report(flag)
    assert package in found[kind] and bool(found["required"]) == (kind == "required")
    assert "[cuda]" in found["install"] and package in " ".join(extras(["cuda"]))
    installed.update(["bitsandbytes", "liger_kernel", "fla"])
    assert report(flag)[kind] == ""


def test_a_node_with_its_own_installation_is_unfit(installed, monkeypatch, capsys):
    monkeypatch.setattr(preflight, "first_gpu", lambda: Gpu("NVIDIA L4", "580.65"))
    monkeypatch.setattr(preflight, "card_trouble", lambda *_: None)
    flags = ["--model=m", "--weights-bytes=1", "--base-quantization=nf4"]
    assert preflight.main([*flags, "--cards=1"]) == preflight.UNFIT
    assert "needs the package bitsandbytes" in capsys.readouterr().out
    assert preflight.main([*flags, "--cards=0"]) == 0


@pytest.mark.slow(reason="early_checks_test.cc and the tests above cover its two halves")
def test_a_dry_run_for_a_local_gpu_is_refused(llama_folder, rows_file, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['bitsandbytes'] = None")
    command = [os.environ["YETO_BIN"], "launch", "--gpu=local:1xl4", "--base-quantization=nf4"]
    command += [f"--model={llama_folder}", f"--data={rows_file}", "--dry-run"]
    env = os.environ | {"PYTHONPATH": str(tmp_path), "YETO_PYTHON": sys.executable}
    done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True)
    assert "error[E_SETUP]" in done.stderr, done.stdout + done.stderr
    assert "needs the package bitsandbytes" in done.stderr and "yeto[cuda]" in done.stderr


def test_the_plan_for_a_local_gpu_says_what_to_install(llama_folder, rows_file, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['liger_kernel'] = None")
    command = [os.environ["YETO_BIN"], "shape", "--gpu=local:1xl4", "--offline"]
    command += [f"--model={llama_folder}", f"--data={rows_file}"]
    env = os.environ | {"PYTHONPATH": str(tmp_path), "YETO_PYTHON": sys.executable}
    plan = " ".join(subprocess.check_output(command, env=env, cwd=tmp_path, text=True).split())
    assert plan.count("without liger-kernel") == 1 and "yeto[cuda]" in plan, plan
