# SPDX-License-Identifier: Apache-2.0
"""The default environments for GPUs, installed whole from their lock files, as a node does it.

They need 25 GB of disk, and are deleted afterwards. To keep and reuse them, name a folder in
YETO_TEST_GPU_HOME.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from shared.engine_envs import LOOPBACK_ONLY, other_python

from yeto.environments import _baseline, _overlay, _requirements_file, toolkit
from yeto.environments._search_path import with_overlay

pytestmark = [pytest.mark.release(reason="downloads 7 GB"), pytest.mark.timeout(7200)]

# How an island enters the trainer's interpreter.
MOVE = """
import sys
from yeto.environments import Environment, interpreter
from yeto.environments._search_path import active_overlay
trainer = Environment("miles", None, on_cpu=False).prepare()
interpreter.move_to(trainer, sys.argv[1:], active_overlay())
"""
TRAINER = [
    "yeto.rl.trainers.miles.*",
    "yeto.rl.rounds.island",
    "yeto.rl.agents.*",
    "yeto.rl.stores.*",
]
MODELS = ("llama", "mistral", "qwen2", "qwen3", "qwen3_moe", "qwen3_5", "gpt_oss", "gemma3_causal")
ENGINE = [
    "sglang.launch_server",
    "sglang.srt.entrypoints.http_server",
    "sglang.srt.managers.scheduler",
    "sglang.srt.model_executor.model_runner",
    "sglang.srt.lora.lora_manager",
    *(f"sglang.srt.layers.attention.{one}_backend" for one in ("flashattention", "flashinfer")),
    *(f"sglang.srt.models.{one}" for one in MODELS),
]


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_HOME", os.environ.get("YETO_TEST_GPU_HOME") or str(tmp_path / "home"))
    monkeypatch.delenv("TRITON_INTERPRET")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{other_python('3.12').parent}")
    monkeypatch.setenv("UV_PYTHON_PREFERENCE", "only-system")  # uv then needs no GitHub.
    monkeypatch.chdir(tmp_path)
    yield
    shutil.rmtree(tmp_path / "home", ignore_errors=True)


def install(name):
    command = [sys.executable, "-m", "yeto.rl.environments", name]
    return subprocess.check_output(command, text=True).splitlines()[-1]


def broken_requirements(python):
    ran = subprocess.run([python, "-m", "pip", "check"], capture_output=True, text=True)
    return set(re.findall(r"(?:requires|has requirement) ([\w-]+)", ran.stdout))


def failed_imports(python, variables, *names):
    script = Path(__file__).with_name("import_everything.py")
    command = [*LOOPBACK_ONLY, *python, "-P", script, "report.json", *names]
    subprocess.run(command, env={**variables, "HOME": os.getcwd()}, check=True)
    errors = json.loads(Path("report.json").read_text())
    failed = {module: error for module, error in errors.items() if error}
    print(
        f"{len(errors) - len(failed)} of {len(errors)} modules imported", *failed.values(), sep="\n"
    )
    return set(failed)


def build_driver(python):
    """A libcuda in the current folder whose functions all return CUDA_ERROR_NO_DEVICE."""
    header = (toolkit.find(python).wheels / "include/cuda.h").read_text()
    functions = set(re.findall(r"\bcu[A-Z]\w+", header))
    Path("driver.c").write_text("".join(f"int {one}() {{ return 100; }}\n" for one in functions))
    link = ["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", "libcuda.so.1"]
    subprocess.run(["cc", "driver.c", *link], check=True)


def test_miles_imports_beside_yeto_and_a_users_package(home):
    python, moved = install("miles"), [sys.executable, "-c", MOVE]
    assert broken_requirements(python) == {"ring-flash-attn", "torchft-nightly"}  # Overridden.
    Path("needs.txt").write_text("anthropic")
    _requirements_file.pack("needs.txt", Path("packed"), ())
    overlay = _overlay.install(Path("packed"), _baseline.of_interpreter("miles", python))
    variables = with_overlay(os.environ, overlay)
    assert not failed_imports(moved, variables, "GPU", *TRAINER, "anthropic")
    assert failed_imports(moved, variables, *TRAINER, "*", "miles.backends.*") == {
        "matplotlib_inline",  # For notebooks.
        # For --true-on-policy-mode and Miles' own weight transfer, which Yeto does not use.
        "miles.backends.experimental.fsdp_utils.kernels.fused_experts",
        "miles.backends.experimental.fsdp_utils.models.qwen3_moe",
        "miles.backends.megatron_utils.update_weight.update_weight_from_distributed"
        ".p2p_transfer_utils",
    }


def test_sglang_imports_with_its_kernels_and_can_compile_more(home, monkeypatch):
    python = install("sglang")
    assert not broken_requirements(python)
    build_driver(python)
    monkeypatch.setenv("LD_LIBRARY_PATH", os.getcwd())
    found = toolkit.find(python)
    assert found.driver and found.problem() is None
    variables = found.added_to(os.environ)
    assert not failed_imports([python], variables, "GPU", *ENGINE)
    # The first is for notebooks, and the second asks the driver for a device.
    assert failed_imports([python], variables, *ENGINE, "*") == {"matplotlib_inline", "deep_ep"}
