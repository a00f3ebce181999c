# SPDX-License-Identifier: Apache-2.0
"""What `yeto launch` says when a framework or an engine is missing, unsupported or broken."""

import pytest
from shared.fake_packages import files_of, python_with
from shared.rl.rl_runs import rl  # noqa: F401
from shared.runs.lab import lab, processes_with  # noqa: F401


@pytest.mark.parametrize(
    ("flag", "packages", "cause", "pin"),
    [
        ("--rl-backend=miles", [], "miles is not installed", "miles-rl==0.0.2"),
        (
            "--rl-backend=verl",
            [files_of("verl", "0.8.0")],
            "verl 0.8.0 is not supported; Yeto needs 0.10.0",
            "verl==0.10.0",
        ),
        (
            "--rollout-engine=vllm",
            [files_of("vllm", "0.9.0")],
            "vllm 0.9.0 is not supported",
            "vllm==0.36.0",
        ),
    ],
)
def test_a_missing_or_unsupported_package_starts_nothing(rl, flag, packages, cause, pin):  # noqa: F811
    python = python_with(rl.lab.folder / "env", *packages)
    named = "--rl-trainer-python" if "backend" in flag else "--rollout-python"
    done = rl.lab(
        "launch", "--training-mode=rl", "--gpu=local:1xcpu", f"--model={rl.lab.model}",
        "--data=prompts.jsonl", "--reward-function=rewards:low_ids", flag, named, python,
        "--rollout-max-response-len=8",
    )  # fmt: skip
    assert done.returncode != 0 and f"error[E_SETUP]: {cause}" in done.stderr, done.stderr
    assert f"run `{python} -m pip install {pin}" in done.stderr
    assert not (rl.lab.home / "runs").exists()
    assert not processes_with(f"YETO_HOME={rl.lab.home}")


@pytest.mark.slow(reason="starts a trainer")
def test_an_engine_that_cannot_start_fails_the_run_and_its_children_end(rl):  # noqa: F811
    code = "import subprocess\nsubprocess.Popen(['sleep', '999'])\nimport absent_kernels\n"
    python = python_with(rl.lab.folder / "env", files_of("vllm", "0.36.0", code=code))
    flags = ("--rollout-engine=vllm", "--rollout-python", python, "--no-island-relaunch")
    run = rl.tiny("broken", 3, *flags)
    run.wait_for_end()
    assert run.json("state.json")["state"] == "FAILED"
    assert "vllm engine 0 exited with code 1" in rl.lab("status", "broken").stdout
    assert "No module named 'absent_kernels'" in run.logs()
    assert f"run `{python} -m pip install vllm==0.36.0`" in run.logs()
    run.until(lambda: not run.processes(), "the end of all processes")
