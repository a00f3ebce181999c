# SPDX-License-Identifier: Apache-2.0
"""Goal: the wheel works alone on a clean machine.

Method: a new virtual environment that gets only the wheel of scripts/setup, without its extras.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest

import dist
import setup

ROOT = Path(__file__).resolve().parent.parent.parent
# What every Linux has; everything else must be inside the executable.
PLAIN_LIBRARIES = {"linux-vdso", "libc", "libm", "libgcc_s", "libpthread", "libdl", "ld-linux",
                   "ld-linux-x86-64", "ld-linux-aarch64"}  # fmt: skip


def run(*command: str | Path, **more: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": os.environ["PATH"], "HOME": os.environ.get("HOME", "."), **more}
    return subprocess.run(
        [str(word) for word in command], env=env, capture_output=True, text=True, check=False
    )


@pytest.fixture(scope="module")
def wheel() -> Path:
    wheels = sorted(setup.WHEEL_FOLDER.glob("yeto-*.whl"))
    assert len(wheels) == 1, "scripts/setup builds exactly one wheel"
    return wheels[0]


@pytest.fixture(scope="module")
def clean(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bin folder of an environment that holds the wheel and nothing else."""
    folder = tmp_path_factory.mktemp("clean")
    venv.EnvBuilder(with_pip=False).create(folder)
    done = run(sys.executable, "-m", "pip", "--python", folder / "bin" / "python", "install",
               "-q", "--no-deps", "--no-index", wheel)  # fmt: skip
    assert done.returncode == 0, done.stderr
    return folder / "bin"


def version() -> str:
    found = re.search(r'^version = "(.+)"', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    assert found
    return found[1]


def test_executable_tells_its_version(clean: Path) -> None:
    done = run(clean / "yeto", "--version")
    assert (done.returncode, done.stderr) == (0, "")
    assert version() in done.stdout


def test_bare_executable_prints_help(clean: Path) -> None:
    done = run(clean / "yeto")
    assert done.returncode == 0 and "launch" in done.stdout


def test_executable_needs_only_plain_libraries(clean: Path) -> None:
    listing = run("ldd", clean / "yeto").stdout
    names = {Path(line.split()[0]).name.split(".so")[0] for line in listing.splitlines() if line}
    assert names - PLAIN_LIBRARIES == set(), listing


def test_executable_is_native_and_stripped(clean: Path) -> None:
    data = (clean / "yeto").read_bytes()
    assert data[:4] == b"\x7fELF"
    assert b".debug_info" not in data


def test_import_is_light(clean: Path) -> None:
    code = "import sys, json, yeto; print(json.dumps(sorted(sys.modules)))"
    done = run(clean / "python", "-c", code)
    assert done.returncode == 0, done.stderr
    modules = set(json.loads(done.stdout))
    heavy = {"torch", "numpy", "transformers", "peft", "safetensors", "yeto._core"}
    assert not heavy & modules


def test_native_module_has_the_boundary(clean: Path) -> None:
    code = (
        "from yeto._core import Boundary, BoundaryError; print(BoundaryError.__mro__[1].__name__)"
    )
    done = run(clean / "python", "-c", code)
    assert (done.returncode, done.stdout.strip()) == (0, "RuntimeError"), done.stderr


def test_python_module_is_the_same_program(clean: Path) -> None:
    done = run(clean / "python", "-m", "yeto", "--version")
    assert done.returncode == 0, done.stderr
    assert done.stdout == run(clean / "yeto", "--version").stdout


def test_a_program_with_a_name_of_its_own_is_that_verb(clean: Path) -> None:
    for verb in ("export", "codex-traces"):
        done = run(clean / f"yeto-{verb}", "--help")
        assert done.returncode == 0, done.stderr
        assert done.stdout == run(clean / "yeto", verb, "--help").stdout


def test_learner_says_which_extra_is_missing(clean: Path, tmp_path: Path) -> None:
    flags = ["--check", "--model", tmp_path, "--data", tmp_path / "rows.jsonl"]
    done = run(clean / "yeto", "learner", *flags)
    assert done.returncode == 11
    assert "yeto[train]" in done.stderr and "Traceback" not in done.stderr


def test_wheel_holds_no_tests_and_sources_only_as_an_archive(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    assert {"yeto/chart.min.js", "yeto/report/dashboard/static/app.js"} <= set(names)
    assert not [name for name in names if name.endswith((".cc", ".h", "_test.py", "README.md"))]
    assert any(name.endswith(".data/scripts/yeto") for name in names)


def test_ldd_is_there() -> None:
    """Without it the test of libraries would look at nothing."""
    assert shutil.which("ldd")


def test_sources_inside_another_repository_do_not_take_its_commit(tmp_path: Path) -> None:
    git = ("git", "-C", tmp_path, "-c", "user.name=a", "-c", "user.email=a@example.com")
    run(*git, "init")
    run(*git, "commit", "--allow-empty", "--message=other")
    commit, out = run(*git, "rev-parse", "HEAD").stdout[:12], tmp_path / "commit.cc"
    (tmp_path / "unpacked").mkdir()
    for source, stamp in ((tmp_path, commit), (tmp_path / "unpacked", "unknown")):
        (source / "pyproject.toml").touch()
        run("cmake", f"-DOUT={out}", f"-DSOURCE={source}", "-P", ROOT / "cmake/Commit.cmake")
        assert f'"{stamp}"' in out.read_text()


def test_the_wheel_has_the_licence_of_each_bundled_library(wheel: Path) -> None:
    (metadata,) = (one for one in zipfile.Path(wheel).iterdir() if one.name.endswith(".dist-info"))
    texts = {
        folder.name: "".join(file.read_text("utf-8") for file in folder.iterdir())
        for folder in (metadata / "licenses/third_party").iterdir()
    }
    libraries = re.findall(r"yeto_library\((\w+)", (ROOT / "cmake/Dependencies.cmake").read_text())
    assert texts.keys() == {*libraries, "nanobind"}
    assert "TERMS AND CONDITIONS" in texts["ssl"] and "Covered Software" in texts["eigen"]
    assert "Wenzel Jakob" in texts["nanobind"] and "Goetghebuer" in texts["nanobind"]
    dist.check_contents(wheel)


@pytest.mark.parametrize("lost, named", [("chart.min.js", "Chart.js"), ("party/zstd/", "'zstd'")])
def test_an_incomplete_wheel_is_not_distributed(
    wheel: Path, tmp_path: Path, lost: str, named: str
) -> None:
    with zipfile.ZipFile(wheel) as whole, zipfile.ZipFile(tmp_path / wheel.name, "w") as copy:
        for name in whole.namelist():
            if lost not in name:
                copy.writestr(name, whole.read(name))
    with pytest.raises(setup.SetupError, match=named):
        dist.check_contents(tmp_path / wheel.name)


@pytest.mark.slow(reason="packs the whole repository twice")
def test_the_source_archive_has_sources_headers_and_licences(wheel: Path, tmp_path: Path) -> None:
    with tarfile.open(dist.write_source_archive(wheel, tmp_path)) as sdist:
        packed = {name.partition("/")[2] for name in sdist.getnames()}
    sources = run("git", "-C", ROOT, "ls-files", "apps", "cmake", "include", "python", "src")
    assert sources.stdout and set(sources.stdout.splitlines()) - packed == set()
    assert "third_party/chartjs/include/chart.min.js" in packed
    with dist.bundled_sources(wheel) as bundled:
        files = {member.name for member in bundled if member.isfile()}
    assert "third_party/nanobind/licenses/LICENSE" in files
    assert {name for name in files if name.startswith("third_party/")} <= packed
