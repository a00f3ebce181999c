# SPDX-License-Identifier: Apache-2.0
"""Builds of Yeto that compile nothing: CMake installs the binaries of the running installation."""

import io
import os
import tarfile
import zipfile
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# pip reads "0" as "no isolation", so the build needs no package index.
OFFLINE_PIP = {"PIP_NO_BUILD_ISOLATION": "0", "PIP_NO_INDEX": "1", "PIP_COMPILE": "0"}


def cmake_project(first=""):
    """A CMakeLists.txt. `first` runs before anything else."""
    core = Path(find_spec("yeto._core").origin)
    return f"""cmake_minimum_required(VERSION 3.24)
{first}
project(yeto NONE)
install(PROGRAMS {os.environ["YETO_BIN"]} DESTINATION ${{SKBUILD_SCRIPTS_DIR}} COMPONENT python)
install(FILES {core} DESTINATION yeto COMPONENT python)
install(FILES {core.with_name("chart.min.js")} DESTINATION yeto COMPONENT python OPTIONAL)
"""


def make_foreign(wheel, cmake=None):
    """Turns a wheel into one for a Mac. With `cmake`, its sources have that CMakeLists.txt."""
    foreign = wheel.with_name(wheel.name.rpartition("-")[0] + "-macosx_14_0_arm64.whl")
    content = io.BytesIO(wheel.read_bytes())
    wheel.unlink()
    with zipfile.ZipFile(content) as old, zipfile.ZipFile(foreign, "w") as new:
        for name in old.namelist():
            if "/_core." in name:
                new.writestr("yeto/_core.cpython-311-darwin.so", "")
            elif name == "yeto/sources.tar.gz" and cmake:
                new.writestr(name, _with_cmake(old.read(name), cmake.encode()))
            elif "/scripts/" not in name:
                new.writestr(name, old.read(name))


def _with_cmake(archive, cmake):
    out = io.BytesIO()
    with (
        tarfile.open(fileobj=io.BytesIO(archive)) as old,
        tarfile.open(fileobj=out, mode="w:gz") as new,
    ):
        for name in ("pyproject.toml", "README.md", "LICENSE"):
            new.addfile(old.getmember(name), old.extractfile(name))
        entry = tarfile.TarInfo("CMakeLists.txt")
        entry.size = len(cmake)
        new.addfile(entry, io.BytesIO(cmake))
    return out.getvalue()
