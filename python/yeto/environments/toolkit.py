# SPDX-License-Identifier: Apache-2.0
"""The CUDA toolkit with which SGLang and vLLM compile kernels on first use.

Their environments have it as NVIDIA's wheels. These lack the `lib64` folder and the unversioned
library names that the engines link with, so CUDA_HOME is a folder of links to them.
"""

import contextlib
import hashlib
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from yeto.environments._search_path import with_overlay
from yeto.environments.build import own_root
from yeto.environments.interpreter import base_variables

_SECONDS = 600
_FIND = """
import contextlib, ctypes, glob, json, sys
pattern = "/nvidia/cu[0-9]*/lib/libcudart.so.*"
runtimes = [path for folder in sys.path for path in glob.glob(glob.escape(folder) + pattern)]
drivers = []
with contextlib.suppress(OSError):
    ctypes.CDLL("libcuda.so.1")
    drivers = [row[row.index("/"):-1] for row in open("/proc/self/maps") if "/libcuda.so" in row]
print("\\n" + json.dumps([runtimes, drivers]))
"""
_KERNEL = """
#include <cuda/std/cstdint>
__global__ void fill(cuda::std::int32_t* out) { out[threadIdx.x] = 1; }
int main() { return cudaGetErrorName(cudaSuccess) == nullptr; }
"""


@dataclass(frozen=True)
class Toolkit:
    wheels: Path | None  # Such as site-packages/nvidia/cu13.
    driver: Path | None  # The driver's libcuda.

    def added_to(self, variables: Mapping[str, str]) -> dict[str, str]:
        """The wheels come before the machine's toolkit, which may be another version of CUDA."""
        result, first = dict(variables), {}
        if self.wheels is not None:
            first["LD_LIBRARY_PATH"] = self.wheels / "lib"
            if _has_matching_compiler(self.wheels):
                result["CUDA_HOME"] = str(self._link_home(self.wheels))
                first["PATH"] = self.wheels / "bin"
        for name, folder in first.items():
            result[name] = os.pathsep.join(filter(None, [str(folder), result.get(name)]))
        return result

    def problem(self) -> str | None:
        """Compiles, links and loads a kernel as the engines do, and says what fails. Without a
        driver there is nothing to link with, and the engine itself reports that."""
        if self.driver is None:
            return None
        variables = self.added_to(base_variables())
        nvcc = Path(shutil.which("nvcc") or "/usr/local/cuda/bin/nvcc")
        home = variables.get("CUDA_HOME") or nvcc.parent.parent
        libraries = [f"-L{home}/lib64", f"-L{home}/lib64/stubs", "-lcudart", "-lcuda"]
        steps = {
            "compiled": [f"{home}/bin/nvcc", "-c", "kernel.cu"],
            "linked": [variables.get("CXX", "c++"), "kernel.o", "-o", "kernel", *libraries],
            "loaded": ["./kernel"],
        }
        own_root().mkdir(parents=True, exist_ok=True)  # /tmp may not allow executables.
        with tempfile.TemporaryDirectory(dir=own_root()) as folder:
            Path(folder, "kernel.cu").write_text(_KERNEL, encoding="ascii")
            for step, command in steps.items():
                try:
                    _output_of(command, variables, folder)
                except (OSError, subprocess.SubprocessError) as error:
                    reason = str(getattr(error, "stderr", None) or error).strip()[-600:]
                    return f"a CUDA kernel cannot be {step}: {reason}"
        return None

    def _link_home(self, wheels: Path) -> Path:
        digest = hashlib.sha256(f"{wheels} {self.driver}".encode()).hexdigest()[:16]
        home = own_root() / "cuda" / digest
        (home / "lib64" / "stubs").mkdir(parents=True, exist_ok=True)
        links = {part.name: part for part in wheels.iterdir()}
        for library in (wheels / "lib").iterdir():
            for name in (library.name, "".join(library.name.partition(".so")[:2])):
                links[f"lib64/{name}"] = library
        if self.driver is not None:
            links["lib64/stubs/libcuda.so"] = self.driver
        for name, target in links.items():
            with contextlib.suppress(FileExistsError):
                (home / name).symlink_to(target)
        return home


def find(python: str) -> Toolkit:
    """What this interpreter has; nothing if it does not run."""
    try:
        answer = _output_of([python, "-P", "-c", _FIND], with_overlay(base_variables(), None))
        runtimes, drivers = json.loads(answer.splitlines()[-1])
    except (OSError, ValueError, IndexError, subprocess.SubprocessError):
        return Toolkit(None, None)
    wheels = Path(runtimes[0]).absolute().parent.parent if runtimes else None
    return Toolkit(wheels, Path(drivers[0]) if drivers else None)


def missing_system_packages() -> list[str]:
    """The Debian names of what nvcc and Triton need, and no wheel brings."""
    has_headers = Path(sysconfig.get_path("include"), "Python.h").exists()
    found = {"g++": shutil.which("g++"), f"python{sysconfig.get_python_version()}-dev": has_headers}
    return [name for name, present in found.items() if not present]


def _has_matching_compiler(wheels: Path) -> bool:
    """CUDA's headers refuse a compiler of another minor version, which pip installs by default."""

    def minor(name: str) -> list[list[str]]:
        found = wheels.parent.parent.glob(f"nvidia_cuda_{name}-*.dist-info")
        return [path.name.split("-")[1].split(".")[:2] for path in found]

    return (wheels / "bin" / "nvcc").exists() and minor("nvcc") == minor("runtime")


def _output_of(command: list[str], variables: Mapping[str, str], folder: str | None = None) -> str:
    return subprocess.check_output(
        command,
        env=variables,
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        errors="replace",
        timeout=_SECONDS,
    )
