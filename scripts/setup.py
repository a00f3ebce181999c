# SPDX-License-Identifier: Apache-2.0
"""Everything a fresh clone needs before it can run, build or test; safe to repeat.

    scripts/setup [PROFILE] [--quiet] [--no-build] [--no-wait]

build      system packages, and .venv with `yeto` built and installed into it
run        build, and the packages for training and evaluating language models (the default)
demo       run, and the language model of the demos
diffusion  run, and the packages for diffusion models
gpu        diffusion, and the kernels for NVIDIA GPUs
test       diffusion, and the packages of the tests and linters, the RL frameworks among them
check      test, and clang with its sanitizers and clang-tidy
lint       only the Python packages of the linters

The compiler starts as soon as it has what it needs, and the rest is installed meanwhile.
Standard library only.
"""

from __future__ import annotations

import argparse
import atexit
import fcntl
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from setup_python import (
    PIP,
    TORCH,
    UV,
    build_packages,
    drop_unused_triton,
    extras,
    launcher_packages,
    make_venv,
    may_use_uv,
    python_packages,
    torch_package,
)
from setup_steps import (
    PYTHON,
    ROOT,
    VENV,
    Reporter,
    SetupError,
    digest_of_files,
    run,
    stamp_fits,
    write_stamp,
)
from setup_steps import progress_of as progress_of
from setup_system import (
    APT_BUILD,
    APT_CCACHE,
    APT_CHECK,
    APT_GTEST,
    APT_TEST,
    conda_toolchain,
    system_packages,
)

PROFILES = ("build", "run", "demo", "diffusion", "gpu", "test", "check", "lint")
TEST_PROFILES = ("test", "check")
WHEEL_FOLDER = ROOT / "build" / "installed"  # It holds the wheel that .venv has.
# What the wheel is made from; tests and READMEs of rooms are not part of it.
WHEEL_INPUTS = [
    "CMakeLists.txt", "pyproject.toml", "README.md", "LICENSE", "cmake", "include", "src", "apps",
    "python/src", "python/yeto",
]  # fmt: skip


def build_environment() -> dict[str, str]:
    env = dict(os.environ)
    if conda := conda_toolchain():
        env["PATH"] = f"{conda / 'bin'}{os.pathsep}{env.get('PATH', '')}"
        env.update(CC="gcc", CXX="g++")
    env["PATH"] = f"{VENV / 'bin'}{os.pathsep}{env.get('PATH', '')}"
    if shutil.which("ccache", path=env["PATH"]):
        env.setdefault("CMAKE_CXX_COMPILER_LAUNCHER", "ccache")
        env.setdefault("CMAKE_C_COMPILER_LAUNCHER", "ccache")
        # A clone in another folder then finds the same objects in the compiler cache.
        env.update(CCACHE_BASEDIR=str(ROOT), CCACHE_NOHASHDIR="1")
        # For precompiled headers: see cmake/CompileTime.cmake.
        env.update(CCACHE_SLOPPINESS="pch_defines,time_macros", CCACHE_PCH_EXTSUM="1")
        env["CCACHE_DEPEND"] = "1"  # It saves a run of the preprocessor for each miss.
    # One name of the compiler for every build: the compiler cache tells c++ and g++ apart.
    if shutil.which("cc") and shutil.which("c++"):
        env.setdefault("CC", "cc")
        env.setdefault("CXX", "c++")
    # Two jobs fit the smallest machine we support; ninja would take cores + 2.
    env.setdefault("CMAKE_BUILD_PARALLEL_LEVEL", str(max(2, os.cpu_count() or 2)))
    return env


def has_tested_compiler() -> bool:
    """Whether it is g++ 12. Others warn of more, and a second try would compile all again."""
    asked = subprocess.run(
        "${CXX:-c++} -dumpversion", shell=True, env=build_environment(), capture_output=True
    )
    return asked.stdout.startswith(b"12")


def build_wheel(
    say: Reporter,
    warnings_are_errors: bool = False,
    folder: Path = WHEEL_FOLDER,
    settings: Sequence[str] = (),
) -> Path:
    """With the tested compiler, every profile builds with -Werror, so that they share objects.

    Other libraries may still cause a warning, which must not keep a user from the wheel.
    `settings` are for scikit-build-core.
    """
    shutil.rmtree(folder, ignore_errors=True)
    command = [*PIP, "wheel", "-v", "--no-deps", "--no-build-isolation"]
    command += ["-w", str(folder), ".", *(f"--config-settings={one}" for one in settings)]
    werror = "--config-settings=cmake.define.YETO_WERROR="
    first_try = "ON" if has_tested_compiler() else "OFF"
    try:
        run([*command, werror + first_try], "building the wheel", build_environment())
    except SetupError as error:
        if warnings_are_errors or "[-Werror" not in error.output:
            raise
        say.doing("the compiler has warnings; building again without -Werror")
        run([*command, f"{werror}OFF"], "building the wheel", build_environment())
    (wheel,) = folder.glob("yeto-*.whl")
    return wheel


def install_yeto(
    warnings_are_errors: bool, say: Reporter, packages: Future[None] | None = None
) -> None:
    """`packages` is an installation into .venv that runs while the wheel compiles."""
    digest = digest_of_files(WHEEL_INPUTS)
    if stamp_fits("yeto", digest) and any(WHEEL_FOLDER.glob("*.whl")):
        say.ready("yeto")
        return
    say.doing("building yeto (several minutes the first time) and installing it into .venv")
    begin = time.monotonic()
    wheel = build_wheel(say, warnings_are_errors)
    if packages:
        packages.result()
    run([*PIP, "install", "--no-deps", "--force-reinstall", str(wheel)],
        "installing the wheel")  # fmt: skip
    write_stamp("yeto", digest)
    say.doing(f"yeto installed ({time.monotonic() - begin:.0f} s)")


def precompile_imports() -> None:
    """Python compiles a library at its first import. This does so with the processor time that the
    C++ compiler leaves, and ends with the set-up at the latest."""
    code = "import os; os.nice(19); import peft, aiohttp.web, matplotlib.figure"
    process = subprocess.Popen([str(PYTHON), "-c", code], stderr=subprocess.DEVNULL)
    atexit.register(process.terminate)


def engines_of_tests(waits: bool) -> None:
    """vLLM, Miles, verl and others are kept in the user's cache, for all clones. A test that needs
    one waits for its installation, and repeats it if it has failed."""
    command = [str(PYTHON), "tests/shared/engine_envs.py", *[str(UV)] * may_use_uv()]
    if waits:
        run(command, "installing the RL engines and frameworks")
    else:
        nothing = subprocess.DEVNULL
        subprocess.Popen(command, cwd=ROOT, stdin=nothing, stdout=nothing, stderr=nothing)


def runtime_packages(profile: str, say: Reporter, waits: bool) -> None:
    if profile == "build":
        return
    torch_package(say)
    python_packages("train", [TORCH, *extras(["rl"])], say)
    if profile == "demo":
        run([str(PYTHON), "scripts/demo_model.py"], "downloading the demo's model")
        precompile_imports()
    if profile in ("diffusion", "gpu", *TEST_PROFILES):
        python_packages("diffusion", [TORCH, *extras(["diffusion"])], say)
    if profile == "gpu":
        python_packages("gpu", [TORCH, *extras(["cuda"])], say)
    if profile in TEST_PROFILES:
        names = ["object-store", "modal", "wandb", "mlx", "test", "dev"]
        python_packages("test", extras(names), say)
        drop_unused_triton()
        launcher_packages(say)
        engines_of_tests(waits)


def compiler_and_libraries(profile: str, say: Reporter) -> None:
    if conda_toolchain():
        say.ready("compiler and libraries from conda-forge")
        return
    gtest = APT_GTEST if profile in TEST_PROFILES else []
    system_packages(APT_BUILD + APT_CCACHE + gtest, say, required=False)


def programs_of_tests(profile: str, say: Reporter) -> None:
    if profile in TEST_PROFILES:
        system_packages(APT_TEST + (APT_CHECK if profile == "check" else []), say)


def set_up(profile: str, build_yeto: bool, say: Reporter, waits: bool = True) -> None:
    if profile == "lint":
        make_venv(say)
        python_packages("lint", extras(["dev"]), say)
        return
    with ThreadPoolExecutor(max_workers=1) as apt, ThreadPoolExecutor(max_workers=1) as pip:
        compiler = apt.submit(compiler_and_libraries, profile, say)
        programs = apt.submit(programs_of_tests, profile, say)
        if os.geteuid() != 0:  # Then it only checks, and should fail before the long steps.
            programs.result()
        make_venv(say)
        build_packages(say)
        packages = pip.submit(runtime_packages, profile, say, waits)
        compiler.result()
        if build_yeto:
            install_yeto(profile in TEST_PROFILES, say, packages)
        packages.result()
        programs.result()


def main() -> int:
    parser = argparse.ArgumentParser(description="Sets up a fresh clone of Yeto.")
    parser.add_argument("profile", nargs="?", default="run", choices=PROFILES)
    parser.add_argument("--quiet", action="store_true", help="print only what is being done")
    parser.add_argument("--no-build", action="store_true", help="do not build yeto itself")
    parser.add_argument(
        "--no-wait", dest="wait", action="store_false", help="install the engines in the background"
    )
    arguments = parser.parse_args()
    os.chdir(ROOT)
    lock = os.open(ROOT, os.O_RDONLY)
    try:
        # Two set-ups at once (two terminals) would write into one .venv.
        fcntl.flock(lock, fcntl.LOCK_EX)
        set_up(arguments.profile, not arguments.no_build, Reporter(arguments.quiet), arguments.wait)
    except SetupError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 1
    finally:
        os.close(lock)
    return 0


if __name__ == "__main__":
    sys.exit(main())
