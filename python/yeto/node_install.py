# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.node_install EXTRAS`: installs extras of Yeto on a node, with the build of
PyTorch that its GPUs and driver can run. It starts in the node's folder and needs no package.

The sources are NVIDIA's "Minor Version Compatibility" table, the CUDA support matrix in PyTorch's
RELEASE.md, and the requirements of the wheels, which tests/install/test_node_install.py checks.
"""

import functools
import os
import platform
import re
import shlex
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import yeto

# The Python of nodes, whatever launched the run. vLLM, Ray, torch_npu and PyTorch for CUDA 12 have
# no build for a later one.
PYTHON = "3.14"
CUDA_13_DRIVER = 580  # Any CUDA 12 runs from 525 on, which the node has checked by gpus.csv.
# The release notes of TorchNPU 26.2, which has torch_npu 2.14, list CANN 8.5 to 9.2 as compatible.
# No torch_npu for an older CANN has a PyTorch that Yeto supports.
CANN_MIN = (8, 5)
CANN_NEEDED = "CANN 8.5 or newer"
PYTORCH_INDEX = "https://download.pytorch.org/whl"
_USERS_CHOICE = (
    "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_NO_INDEX", "PIP_FIND_LINKS", "PIP_CONSTRAINT",
)  # fmt: skip


@dataclass(frozen=True)
class Gpu:
    name: str
    driver: str

    @property
    def cuda_13_problem(self) -> str | None:
        if "V100" in self.name:  # The only GPU of gpus.csv below compute capability 7.5.
            return f"CUDA 13 does not support the {self.name}"
        if int(self.driver.partition(".")[0]) < CUDA_13_DRIVER:
            return f"CUDA 13 needs driver {CUDA_13_DRIVER} or newer, and this is {self.driver}"
        return None

    @property
    def is_hopper_on_cuda_12(self) -> bool:
        """The Triton of PyPI's PyTorch for CUDA 12 miscompiles a kernel of flash-linear-attention
        on Hopper, so that refuses the backward pass of the Mamba-2 scan."""
        return bool(self.cuda_13_problem and re.search(r"\bG?H(100|200|800|20)\b", self.name))


@dataclass(frozen=True)
class Build:
    version: str
    target: str
    variant: str = ""  # Its folder of PYTORCH_INDEX, if PyPI has another build of this version.


CPU = Build("2.16.0", "CPUs", "cpu")
ASCEND = Build("2.14.0", "CPUs", "cpu")
CUDA_13 = Build("2.16.0", "CUDA 13.2")
CUDA_12 = Build("2.10.0", "CUDA 12.8")  # PyPI's last one for CUDA 12, and for the V100.
CUDA_12_ARM = Build("2.10.0", "CUDA 12.8", "cu128")
CUDA_12_HOPPER = Build("2.14.0", "CUDA 12.6", "cu126")  # The last for CUDA 12. It has Triton 3.8.


@functools.cache
def first_gpu() -> Gpu | None:
    """None if nvidia-smi is missing or lists no GPU. The query is that of the node's own check."""
    query = ["--query-gpu=name,memory.total,driver_version", "--format=csv,noheader,nounits"]
    try:
        done = subprocess.run(["nvidia-smi", *query], capture_output=True, text=True, timeout=50)
    except (OSError, subprocess.TimeoutExpired):
        return None
    found = re.search(r"^([^,\n]+),[^,\n]+, *(\d[\d.]*) *$", done.stdout, re.MULTILINE)
    return Gpu(found[1], found[2]) if found else None


def choose_build(gpu: Gpu | None, processor: str) -> tuple[Build, str]:
    """The build and the reason for it. It depends on the machine and not on the island, because
    later islands use the same environment."""
    if gpu is None:
        return CPU, "this machine has no NVIDIA GPU"
    if problem := gpu.cuda_13_problem:
        return CUDA_12_ARM if processor == "aarch64" else CUDA_12, problem
    return CUDA_13, f"the driver version is {gpu.driver}"


def cann_version() -> str | None:
    """Such as 9.1.0 or 8.3.RC1. None unless the toolkit's set_env.sh has been sourced."""
    home = os.environ.get("ASCEND_HOME_PATH")
    for file in Path(home).glob("*-linux/ascend_toolkit_install.info") if home else ():
        with suppress(OSError):
            if found := re.search(r"^version=(\d+\.\d+\S*)", file.read_text(), re.MULTILINE):
                return found[1]
    return None


def cann_problem() -> str | None:
    """Why torch_npu cannot use this machine's CANN toolkit. An unknown version is accepted."""
    version = cann_version()
    if version is None or tuple(map(int, re.findall(r"\d+", version)[:2])) >= CANN_MIN:
        return None
    return f"torch_npu {ASCEND.version} needs {CANN_NEEDED}, but this machine has CANN {version}"


def _pip(*arguments: str) -> int:
    return subprocess.call(
        [sys.executable, "-m", "pip", "install", "--progress-bar=off", *arguments]
    )


def _say(text: str) -> None:
    print(text, flush=True)


def install(extras: str) -> int:
    """Returns pip's exit code."""
    ours = ["--constraint=wheels/constraints.txt", f"yeto[{extras}]=={yeto.version()}"]
    if "ascend" in extras.split(","):
        return _install_for_ascend(ours)
    if "train" not in extras.split(","):
        return _pip(*ours)
    gpu = first_gpu()
    build, reason = choose_build(gpu, platform.machine())
    torch = f"torch=={build.version}"
    variables = ", ".join(name for name in _USERS_CHOICE if os.environ.get(name))
    if gpu and gpu.is_hopper_on_cuda_12 and not variables and _install_for_hopper(ours, reason):
        return 0
    _say(f"choosing PyTorch {build.version} for {build.target}: {reason}")
    if variables:
        _say(f"pip follows {variables}, which may lead to another build")
        if _pip(*ours, torch) == 0:
            return 0
        _say(f"that failed with {variables}; trying any version of PyTorch that Yeto supports")
        return _pip(*ours)
    if build.variant:
        _install_from_pytorchs_index(build)
    return _pip(*ours, torch)


def _install_from_pytorchs_index(build: Build) -> bool:
    """Only PyTorch comes from there, so an unreachable index costs one request."""
    index, torch = f"{PYTORCH_INDEX}/{build.variant}", f"torch=={build.version}+{build.variant}"
    if code := _pip("--no-deps", "--retries=1", f"--index-url={index}", torch):
        _say(f"cannot install from {index}; using the build of pip's default index")
    return code == 0


def _install_for_hopper(ours: list[str], reason: str) -> bool:
    """Whether it has worked. PyPI's build of this version is no substitute: it is for CUDA 13."""
    build = CUDA_12_HOPPER
    _say(f"choosing PyTorch {build.version} for {build.target}: {reason}")
    torch = f"torch=={build.version}+{build.variant}"
    return _install_from_pytorchs_index(build) and _pip(*ours, torch) == 0


def newer_triton_command(gpu: Gpu) -> str | None:
    """The command that gives this Python a PyTorch with Triton 3.7.1 or newer, if there is one."""
    pip, build = [sys.executable, "-m", "pip", "install"], CUDA_12_HOPPER
    if gpu.is_hopper_on_cuda_12:
        index = f"--index-url={PYTORCH_INDEX}/{build.variant}"
        return shlex.join([*pip, index, f"torch=={build.version}+{build.variant}"])
    return None if gpu.cuda_13_problem else shlex.join([*pip, f"torch=={CUDA_13.version}"])


def _install_for_ascend(ours: list[str]) -> int:
    """Never falls back to another build: torch_npu refuses PyPI's, which is for CUDA."""
    if problem := cann_problem():
        _say(f"{problem}; upgrade the toolkit, or install a newer one in ~/Ascend")
        return 1
    _say(f"the CANN version is {cann_version() or 'unknown'}; torch_npu needs {CANN_NEEDED}")
    torch = f"torch=={ASCEND.version}+{ASCEND.variant}"
    _say(f"choosing PyTorch {ASCEND.version} for {ASCEND.target}: torch_npu needs this build")
    _install_from_pytorchs_index(ASCEND)
    if code := _pip(*ours, torch, f"torch-npu=={ASCEND.version}.*"):
        _say(f"if pip has not found {torch}, name a source with PIP_FIND_LINKS in --env")
    return code


if __name__ == "__main__":
    sys.exit(install(sys.argv[1]))
