# SPDX-License-Identifier: Apache-2.0
"""The engines' locks hold a CUDA toolkit that works. Only the driver is a stand-in."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from yeto import environments
from yeto.environments import Environment, build, toolkit
from yeto.errors import YetoError
from yeto.node_install import Gpu

PARTS = [
    f"nvidia-{name}" for name in ("cuda-runtime", "cuda-nvcc", "cuda-crt", "cuda-cccl", "nvvm")
]


def pins(name):
    return dict(re.findall(r"^(\S+)==(\S+)", (build.LOCKS / f"{name}.txt").read_text(), re.M))


@pytest.fixture
def packages(tmp_path, monkeypatch):
    """A machine with a driver, and the folder of an engine's packages."""
    stub = ["cc", "-shared", "-xc", "/dev/null", "-Wl,-soname,libcuda.so.1", "-o", "libcuda.so.1"]
    subprocess.run(stub, cwd=tmp_path, check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    monkeypatch.setenv("YETO_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("CUDA_HOME", str(tmp_path / "cuda-12"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "packages"))
    return tmp_path / "packages"


@pytest.mark.parametrize("name", ["sglang", "vllm"])
def test_a_lock_has_the_compiler_of_its_cuda_headers(name):
    assert len({tuple(pins(name)[part].split(".")[:2]) for part in PARTS}) == 1


def test_a_machine_without_a_compiler_is_unfit_before_any_download(tmp_path, monkeypatch):
    monkeypatch.setattr(environments, "first_gpu", lambda: Gpu("NVIDIA H100", "580.65"))
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(YetoError, match=r"lacks g\+\+") as raised:
        Environment("sglang", None, False).bytes_to_download()
    assert raised.value.code == "E_NODE_UNFIT"


def test_an_environment_that_cannot_compile_fails_the_setup(packages, monkeypatch, capsys):
    packages.mkdir()
    (packages / "sglang.py").touch()
    Environment("sglang", sys.executable, False).prepare()
    assert "may need a CUDA toolkit" in capsys.readouterr().err
    monkeypatch.setattr(build.Lock, "installed", lambda _: sys.executable)
    with pytest.raises(YetoError, match="cannot be compiled.*cuda-12/bin/nvcc"):
        Environment("sglang", None, False).prepare()


@pytest.mark.slow(reason="downloads NVIDIA's compiler")
def test_the_locked_wheels_compile_a_kernel_and_load_the_memory_saver(packages):
    wanted = [f"{name}=={pins('sglang')[name]}" for name in (*PARTS, "torch-memory-saver")]
    pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", f"--target={packages}"]
    subprocess.run([*pip, *wanted], check=True)
    found = toolkit.find(sys.executable)
    assert found.driver and found.problem() is None
    (saver,) = packages.glob("*preload_cu13*.so")
    plain = {"LD_PRELOAD": str(saver), "LD_LIBRARY_PATH": str(packages.parent)}
    variables = found.added_to(plain | {"LD_TRACE_LOADED_OBJECTS": "1"})
    loaded = subprocess.check_output(["/bin/true"], env=variables, text=True)
    assert f"libcudart.so.13 => {packages}" in loaded and "not found" not in loaded
    for name in ("bin/nvcc", "lib64/libcudart.so"):  # Not those of this machine.
        assert Path(variables["CUDA_HOME"], name).resolve().is_relative_to(packages)
