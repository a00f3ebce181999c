# SPDX-License-Identifier: Apache-2.0
"""Everything a fresh clone needs before it can run, build or test; safe to repeat.

    scripts/setup [run|demo|test|lint] [--quiet]

run   system packages, .venv with the training packages, `yeto` built and installed into it
demo  run, and the language model of the demos
test  run, and the packages of the tests and linters, clang, the RL frameworks among them
lint  only the Python packages of the linters

Each step leaves a stamp: a digest of what it was made from. A step whose stamp still fits is not
done again, so a second start takes about a second. Standard library only.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
PYTHON = VENV / "bin" / "python"
PIP = [str(PYTHON), "-m", "pip", "--disable-pip-version-check"]
# Python compiles what it imports. Compiling all of PyTorch and SkyPilot ahead takes minutes.
INSTALL = ["install", "--no-compile"]
PROGRESS_SECONDS = 15
STAMPS = VENV / "yeto-stamps"
# Yeto builds with 3.24, but older unity builds name the clone's folder and miss the compiler cache.
CMAKE_MIN = (4, 0)

# Debian's names. `a|b` is the first of these that the distribution has. A package whose program is
# already on PATH (third column) is not asked for again.
APT_BUILD = [
    ("g++", "c++ compiler", None),
    ("cmake", "build files", "cmake"),
    ("ninja-build", "build", "ninja"),
    ("ccache", "compiler cache", "ccache"),
    ("libasio-dev", "sockets", None),
    ("libssl-dev", "digests", None),
    ("nlohmann-json3-dev", "JSON", None),
    ("libfmt-dev", "text", None),
    ("libexpected-dev", "results", None),
    ("libxxhash-dev", "checksums", None),
    ("libeigen3-dev", "matrix products", None),
    ("zlib1g-dev", "packed rows", None),
    ("libzstd-dev", "packed rows", None),
    ("libpcre2-dev", "regular expressions", None),
    ("libyaml-cpp-dev", "config files", None),
    ("libjs-chart.js", "charts of the dashboard", None),
]
APT_TEST = [
    ("libgtest-dev", "C++ tests", None),
    ("procps", "process tests", "ps"),
    ("openssl", "certificates of tests", "openssl"),
    ("openssh-server", "hosts of tests", "sshd"),
    ("rsync", "files for them", "rsync"),
    ("iproute2", "their network", "ip"),
    ("bubblewrap", "machines of the cloud lab", "bwrap"),
    ("chromium", "browser of the dashboard's tests", "chromium"),
    ("curl", "notices of spot machines", "curl"),
    ("clang-19|clang-20|clang", "compiler of the C++ tests", None),
    ("libclang-rt-19-dev|libclang-rt-20-dev|libclang-rt-dev", "its sanitizers", None),
    ("lld-19|lld-20|lld", "its linker", None),
    ("clang-tidy-22|clang-tidy-21|clang-tidy-19|clang-tidy", "static analysis", None),
]
# The version that `make test` runs and that nodes prefer, out of the range of pyproject.toml.
TORCH = "torch==2.13.0"
PIP_BUILD = ["pip>=24", "scikit-build-core>=1.0", "nanobind>=2.15"]
# What the wheel is made from; tests and READMEs of rooms are not part of it.
WHEEL_INPUTS = [
    "CMakeLists.txt", "pyproject.toml", "README.md", "LICENSE", "cmake", "include", "src", "apps",
    "python/src", "python/yeto",
]  # fmt: skip


class SetupError(Exception):
    """A step failed in a way that the reader can mend; the text says how."""

    def __init__(self, text: str, output: str = "") -> None:
        super().__init__(text)
        self.output = output  # all that the failed command printed


class Reporter:
    """Prints one line per step. Quiet: only steps that do something."""

    def __init__(self, quiet: bool) -> None:
        self.quiet = quiet

    def ready(self, what: str) -> None:
        if not self.quiet:
            print(f"setup: {what}: ready", flush=True)

    def doing(self, what: str) -> None:
        print(f"setup: {what}", flush=True)


def progress_of(output: str) -> str:
    """How far a command is: the last count of pytest, ninja or ctest, or else its last line."""
    if shares := re.findall(r"\[ *(\d+%)\]$", output, re.MULTILINE):
        return f"{shares[-1]} of the tests"
    counts = re.findall(r"^\s*\[?(\d+)/(\d+)(?:\]| Test) ", output, re.MULTILINE)
    if counts:
        return f"{counts[-1][0]} of {counts[-1][1]} steps"
    lines = [line.strip() for line in output.splitlines() if line.strip() and "WARNING" not in line]
    return lines[-1][:80] if lines else ""


def run(command: list[str], what: str, env: dict[str, str] | None = None) -> None:
    """Runs a command and shows its progress. Its whole output is shown only if it fails."""
    begin = time.monotonic()
    with tempfile.NamedTemporaryFile() as log, subprocess.Popen(
        command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
    ) as process:  # fmt: skip
        while process.poll() is None:
            try:
                process.wait(PROGRESS_SECONDS)
            except subprocess.TimeoutExpired:
                progress = progress_of(Path(log.name).read_text(errors="replace"))
                print(f"setup: {what}, {time.monotonic() - begin:.0f} s: {progress}", flush=True)
        output = Path(log.name).read_text(errors="replace")
    if process.returncode != 0:
        tail = "\n".join(output.splitlines()[-60:])
        text = f"{what} failed (exit {process.returncode}): {' '.join(command)}\n{tail}"
        raise SetupError(text, output)


def digest_of(parts: list[str]) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def digest_of_files(names: list[str]) -> str:
    """SHA-256 over the paths and contents of the files under the given names, tests left out."""
    total = hashlib.sha256()
    for name in names:
        top = ROOT / name
        files = [top] if top.is_file() else sorted(p for p in top.rglob("*") if p.is_file())
        for path in files:
            relative = path.relative_to(ROOT).as_posix()
            if "__pycache__" in relative or relative.endswith(("_test.cc", "_fuzz.cc")):
                continue
            if relative.endswith("README.md") and relative != "README.md":
                continue
            total.update(relative.encode() + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return total.hexdigest()


def stamp_fits(name: str, digest: str) -> bool:
    path = STAMPS / name
    return path.is_file() and path.read_text() == digest


def write_stamp(name: str, digest: str) -> None:
    STAMPS.mkdir(parents=True, exist_ok=True)
    temporary = STAMPS / f".{name}.new"
    temporary.write_text(digest)
    temporary.replace(STAMPS / name)


# --- system packages ----------------------------------------------------------------------------


def installed_packages() -> set[str]:
    query = subprocess.run(
        ["dpkg-query", "-W", "-f", "${Package} ${db:Status-Abbrev}\n"],
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    pairs = (line.split() for line in query.stdout.splitlines())
    return {pair[0] for pair in pairs if len(pair) > 1 and pair[1].startswith("ii")}


def missing_packages(wanted: list[tuple[str, str, str | None]]) -> list[str]:
    """Entries (with their alternatives) that are neither installed nor on PATH."""
    have = installed_packages()
    missing = []
    for names, _, program in wanted:
        if program and shutil.which(program):
            continue
        if not any(name in have for name in names.split("|")):
            missing.append(names)
    return missing


def choose_available(names: str) -> str:
    """The first alternative that apt knows, or the first one, so that apt says what is wrong."""
    for name in names.split("|"):
        known = subprocess.run(["apt-cache", "show", name], capture_output=True, check=False)
        if known.returncode == 0 and known.stdout:
            return name
    return names.split("|")[0]


def system_packages(wanted: list[tuple[str, str, str | None]], say: Reporter) -> None:
    if shutil.which("dpkg-query") is None:
        say.ready("system packages (no dpkg here; CMake names what it does not find)")
        return
    missing = missing_packages(wanted)
    if not missing:
        say.ready("system packages")
        return
    first = [names.split("|")[0] for names in missing]
    if os.geteuid() != 0:
        if missing == ["ccache"]:
            say.ready("system packages (without ccache, so builds are not cached)")
            return
        raise SetupError(
            f"these system packages are missing: {' '.join(first)}\n"
            f"  Install them with: sudo apt-get install {' '.join(first)}\n"
            "  Then run the same command again."
        )
    say.doing(f"installing system packages: {' '.join(first)}")
    env = dict(os.environ, DEBIAN_FRONTEND="noninteractive")
    run(["apt-get", "update", "-qq"], "apt-get update", env)
    chosen = [choose_available(names) for names in missing]
    run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", *chosen],
        "apt-get install", env)  # fmt: skip


# --- Python packages ----------------------------------------------------------------------------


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


def extras(names: list[str]) -> list[str]:
    with open(ROOT / "pyproject.toml", "rb") as file:
        table = tomllib.load(file)["project"]["optional-dependencies"]
    # An extra may name other extras of Yeto, which are installed by their own step.
    return [one for name in names for one in table[name] if not one.startswith("yeto[")]


def python_packages(stamp: str, requirements: list[str], say: Reporter) -> None:
    digest = digest_of(requirements)
    if stamp_fits(stamp, digest):
        say.ready(f"Python packages ({stamp})")
        return
    say.doing(f"installing Python packages ({stamp}): {' '.join(requirements)}")
    run([*PIP, *INSTALL, *requirements], f"pip install ({stamp})")
    write_stamp(stamp, digest)


def launcher_packages(say: Reporter) -> None:
    """SkyPilot, which does not fit beside the training packages, where the bridge looks for it."""
    sys.path.insert(0, str(ROOT / "python"))
    from yeto.bridge.sky_environment import requirement

    home, requirements = VENV / "launcher", [requirement([])]
    digest = digest_of([*requirements, str(ROOT)])
    if stamp_fits("launcher", digest):
        say.ready("Python packages (launcher)")
        return
    say.doing(f"installing Python packages (launcher): {' '.join(requirements)}")
    run([sys.executable, "-m", "venv", str(home)], "making the launcher's environment")
    run([str(home / "bin" / "python"), *PIP[1:], *INSTALL, *requirements], "pip install (launcher)")
    (packages,) = home.glob("lib/python*/site-packages")
    (packages / "yeto.pth").write_text(f"{ROOT / 'python'}\n")
    write_stamp("launcher", digest)


def engine_packages() -> None:
    """vLLM, SGLang, Miles and verl for the tests, kept in the user's cache, for all clones."""
    run([str(PYTHON), "tests/shared/engine_envs.py"], "installing the RL engines and frameworks")


# --- yeto itself --------------------------------------------------------------------------------


def build_environment() -> dict[str, str]:
    env = dict(os.environ)
    env["PATH"] = f"{VENV / 'bin'}{os.pathsep}{env.get('PATH', '')}"
    if shutil.which("ccache"):
        env.setdefault("CMAKE_CXX_COMPILER_LAUNCHER", "ccache")
        env.setdefault("CMAKE_C_COMPILER_LAUNCHER", "ccache")
        # A clone in another folder then finds the same objects in the compiler cache.
        env.update(CCACHE_BASEDIR=str(ROOT), CCACHE_NOHASHDIR="1")
        # For precompiled headers: see cmake/CompileTime.cmake.
        env.update(CCACHE_SLOPPINESS="pch_defines,time_macros", CCACHE_PCH_EXTSUM="1")
    # One name of the compiler for every build: the compiler cache tells c++ and g++ apart.
    if shutil.which("cc") and shutil.which("c++"):
        env.setdefault("CC", "cc")
        env.setdefault("CXX", "c++")
    # Two jobs fit the smallest machine we support; ninja would take cores + 2.
    env.setdefault("CMAKE_BUILD_PARALLEL_LEVEL", str(max(2, os.cpu_count() or 2)))
    return env


def build_wheel(warnings_are_errors: bool) -> Path:
    dist = ROOT / "dist"
    if dist.exists():
        shutil.rmtree(dist)
    define = f"--config-settings=cmake.define.YETO_WERROR={'ON' if warnings_are_errors else 'OFF'}"
    run([*PIP, "wheel", "-v", "--no-deps", "--no-build-isolation", define, "-w", str(dist), "."],
        "building the wheel", build_environment())  # fmt: skip
    wheels = sorted(dist.glob("yeto-*.whl"))
    if len(wheels) != 1:
        raise SetupError(f"expected one wheel in dist/, found {[w.name for w in wheels]}")
    return wheels[0]


def build_wheel_anywhere(say: Reporter) -> Path:
    """First with the flags of the tests, so that the compiler cache serves both.

    A compiler newer than ours may warn of more; that must not keep a user from his wheel.
    """
    try:
        return build_wheel(warnings_are_errors=True)
    except SetupError as error:
        if "[-Werror" not in error.output:
            raise
    say.doing("this compiler has new warnings; building again without -Werror")
    return build_wheel(warnings_are_errors=False)


def install_yeto(
    warnings_are_errors: bool, say: Reporter, packages: Future[None] | None = None
) -> None:
    """`packages` is an installation into .venv that runs while the wheel compiles."""
    digest = digest_of_files(WHEEL_INPUTS)
    if stamp_fits("yeto", digest):
        say.ready("yeto")
        return
    say.doing("building yeto (a few minutes the first time) and installing it into .venv")
    begin = time.monotonic()
    wheel = build_wheel(True) if warnings_are_errors else build_wheel_anywhere(say)
    if packages:
        packages.result()
    run([*PIP, "install", "--no-deps", "--force-reinstall", str(wheel)],
        "installing the wheel")  # fmt: skip
    write_stamp("yeto", digest)
    say.doing(f"yeto installed ({time.monotonic() - begin:.0f} s)")


def all_packages(profile: str, say: Reporter) -> None:
    with ThreadPoolExecutor(max_workers=1) as pool:  # pip uses one core
        launcher = pool.submit(launcher_packages, say) if profile == "test" else None
        names = ["train", "plot", "data", "rl-rollout", "media", "diffusion"]
        python_packages("train", [TORCH, *extras(names)], say)
        if profile == "demo":
            run([str(PYTHON), "scripts/demo_model.py"], "downloading the demo's model")
        if launcher:
            names = ["object-store", "modal", "wandb", "mlx", "test", "dev"]
            python_packages("test", extras(names), say)
            launcher.result()
            engine_packages()


def set_up(profile: str, build_yeto: bool, say: Reporter) -> None:
    if profile != "lint":
        system_packages(APT_BUILD + (APT_TEST if profile == "test" else []), say)
    make_venv(say)
    if profile == "lint":
        python_packages("lint", extras(["dev"]), say)
        return
    build = PIP_BUILD + ([] if cmake_on_path() else ["cmake>=4"])
    build += [] if shutil.which("ninja") else ["ninja"]
    python_packages("build", build, say)
    with ThreadPoolExecutor(max_workers=1) as pool:
        packages = pool.submit(all_packages, profile, say)
        if build_yeto:
            install_yeto(profile == "test", say, packages)
        packages.result()


def main() -> int:
    parser = argparse.ArgumentParser(description="Sets up a fresh clone of Yeto.")
    parser.add_argument(
        "profile", nargs="?", default="run", choices=["run", "demo", "test", "lint"]
    )
    parser.add_argument("--quiet", action="store_true", help="print only what is being done")
    parser.add_argument("--no-build", action="store_true", help="do not build yeto itself")
    arguments = parser.parse_args()
    os.chdir(ROOT)
    lock = os.open(ROOT, os.O_RDONLY)
    try:
        # Two set-ups at once (two terminals) would write into one .venv.
        fcntl.flock(lock, fcntl.LOCK_EX)
        set_up(arguments.profile, not arguments.no_build, Reporter(arguments.quiet))
    except SetupError as error:
        print(f"setup: {error}", file=sys.stderr)
        return 1
    finally:
        os.close(lock)
    return 0


if __name__ == "__main__":
    sys.exit(main())
