# SPDX-License-Identifier: Apache-2.0
"""The virtual environments of the set-up, and their packages."""

from __future__ import annotations

import functools
import os
import platform
import re
import shutil
import subprocess
import sys
import tomllib
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from setup_steps import (
    PYTHON,
    ROOT,
    VENV,
    Reporter,
    SetupError,
    digest_of,
    run,
    stamp_fits,
    write_stamp,
)

PIP = [str(PYTHON), "-m", "pip", "--disable-pip-version-check"]
UV = VENV / "bin" / "uv"
# The version that `make test` runs and that nodes prefer, out of the range of pyproject.toml.
TORCH = "torch==2.16.0"
# Yeto builds with 3.24, but older unity builds name the clone's folder and miss the compiler cache.
CMAKE_MIN = (4, 0)


def make_venv(say: Reporter) -> None:
    identity = f"{sys.version}\n{os.path.realpath(sys.base_prefix)}"
    marker = VENV / "yeto-python"
    if PYTHON.exists() and marker.is_file() and marker.read_text() == identity:
        say.ready(".venv")
        return
    say.doing(f"making .venv with Python {platform.python_version()}")
    if VENV.exists():
        shutil.rmtree(VENV)
    run([sys.executable, "-m", "venv", str(VENV)], "making the virtual environment")
    marker.write_text(identity)


def cmake_on_path() -> bool:
    """Whether a cmake of at least CMAKE_MIN is on PATH; an older one is replaced by pip's."""
    program = shutil.which("cmake")
    if program is None:
        return False
    text = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    found = re.search(r"version (\d+)\.(\d+)", text.stdout)
    return found is not None and (int(found[1]), int(found[2])) >= CMAKE_MIN


def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text())


def extras(names: list[str]) -> list[str]:
    """The requirements of these extras, and of the extras that they contain."""
    table = project()["project"]["optional-dependencies"]
    found: list[str] = []
    for name in names:
        for requirement in table[name]:
            nested = re.fullmatch(r"yeto\[(.+)\]", requirement)
            found += extras(nested[1].split(",")) if nested else [requirement]
    return list(dict.fromkeys(found))


@functools.cache
def pip_settings() -> set[str]:
    """The names of the options that pip has from its files and variables."""
    listing = subprocess.check_output([*PIP, "config", "list"], text=True)
    return set(re.findall(r"^[^.]+\.([\w-]+)=", listing, re.MULTILINE))


def pip_install(arguments: list[str], what: str, python: Path = PYTHON) -> None:
    # Python compiles what it imports. Compiling all of PyTorch and SkyPilot ahead takes minutes.
    run([str(python), *PIP[1:], "install", "--no-compile", *arguments], what)


def may_use_uv() -> bool:
    """It does not read pip's settings, which may restrict where packages come from."""
    return UV.exists() and not pip_settings() & {"index-url", "no-index", "proxy", "constraint"}


def install(requirements: list[str], what: str, python: Path = PYTHON) -> None:
    """Prefers uv, which leaves more processor time to the compiler."""
    if may_use_uv():
        try:
            run([str(UV), "pip", "install", "--python", str(python), *requirements], what)
            return
        except SetupError:
            print(f"setup: {what}: uv failed, trying pip", flush=True)
    pip_install(requirements, what, python)


def python_packages(stamp: str, requirements: list[str], say: Reporter) -> None:
    digest = digest_of(requirements)
    if stamp_fits(stamp, digest):
        say.ready(f"Python packages ({stamp})")
        return
    say.doing(f"installing Python packages ({stamp})")
    install(requirements, f"installing packages ({stamp})")
    write_stamp(stamp, digest)


def build_packages(say: Reporter) -> None:
    requirements = ["pip>=23", "uv>=0.9", *project()["build-system"]["requires"]]
    if not cmake_on_path():
        requirements.append("cmake>=4")
    if not shutil.which("ninja"):
        requirements.append("ninja")
    python_packages("build", requirements, say)


def source_module(name: str) -> ModuleType:
    """A module of Yeto that needs only the standard library, before Yeto is installed."""
    sys.path.append(str(ROOT / "python"))
    return import_module(name)


def torch_package(say: Reporter) -> None:
    """PyTorch alone. Without a GPU it prefers the CPU build, because PyPI's brings 3 GB of CUDA."""
    if stamp_fits("torch", TORCH):
        return
    node = source_module("yeto.node_install")
    what = "installing PyTorch"
    say.doing(what)
    has_own_sources = pip_settings() & {"index-url", "extra-index-url", "find-links", "no-index"}
    if sys.platform == "linux" and not has_own_sources and node.first_gpu() is None:
        index = f"{node.PYTORCH_INDEX}/cpu"
        try:
            pip_install(["--no-deps", "--retries=1", f"--index-url={index}", TORCH], what)
        except SetupError:
            say.doing(f"cannot install from {index}; using the build of pip's default index")
    pip_install(
        ["--no-deps", TORCH], what
    )  # This keeps a CPU build, and prefers one that it finds.
    write_stamp("torch", TORCH)


def drop_unused_triton() -> None:
    """PyPI's PyTorch brings it. Without a GPU, it only adds seconds to every learner of a test."""
    is_installed = any(VENV.glob("lib/python*/site-packages/triton-*.dist-info"))
    if is_installed and source_module("yeto.node_install").first_gpu() is None:
        run([*PIP, "uninstall", "--yes", "triton"], "removing Triton")


def launcher_packages(say: Reporter) -> None:
    """SkyPilot, which does not fit beside the training packages, where the bridge looks for it."""
    home = VENV / "launcher"
    requirements = [source_module("yeto.bridge.sky_environment").requirement([])]
    digest = digest_of([*requirements, str(ROOT)])
    if stamp_fits("launcher", digest):
        say.ready("Python packages (launcher)")
        return
    say.doing(f"installing Python packages (launcher): {' '.join(requirements)}")
    run([sys.executable, "-m", "venv", str(home)], "making the launcher's environment")
    install(requirements, "installing packages (launcher)", home / "bin" / "python")
    (packages,) = home.glob("lib/python*/site-packages")
    (packages / "yeto.pth").write_text(f"{ROOT / 'python'}\n")
    write_stamp("launcher", digest)
