# SPDX-License-Identifier: Apache-2.0
"""Goal: the installed binaries start on glibc 2.28, and a build says what it lacks in one line.

Method: objdump, pip and CMake. tests/hosts/test_old_glibc.py runs the binaries on the real library.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
from importlib.util import find_spec
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from shared.prebuilt import ROOT

from yeto import wheel

CORE = Path(find_spec("yeto._core").origin)
PROCESSOR = os.uname().machine
SMALL = Path(shutil.which("cat"))


def output(*command, **options):
    done = subprocess.run(command, text=True, capture_output=True, **options)
    return done.stdout + done.stderr


def glibc_symbols(binary):
    """Each with the minor version of glibc that it needs."""
    found = re.findall(r"GLIBC_2\.(\d+)\S* +(\S+)", output("objdump", "-T", binary))
    return {name: int(minor) for minor, name in found}


@pytest.mark.parametrize("binary", [os.environ["YETO_BIN"], CORE], ids=["yeto", "_core"])
def test_no_symbol_is_newer_than_glibc_2_28(binary):
    symbols = glibc_symbols(binary)
    assert "malloc" in symbols
    assert not {name for name, minor in symbols.items() if minor > 28}, "see cmake/Portable.cmake"
    assert not re.search("libstdc|R.*PATH ", output("objdump", "-p", binary))


def test_the_module_shares_no_symbol_with_pytorchs_libstdcxx():
    assert output("nm", "-D", "--defined-only", "-j", CORE).split() == ["PyInit__core"]


def test_pip_takes_the_packed_wheel_for_glibc_2_28_and_not_for_an_older_one(tmp_path):
    wheel.pack(tmp_path)
    pip = [
        sys.executable,
        "-m",
        "pip",
        "download",
        "--no-index",
        "--no-deps",
        "-f",
        tmp_path,
        "-d",
        tmp_path,
        "yeto",
    ]
    assert "Successfully" in output(*pip, f"--platform=manylinux_2_28_{PROCESSOR}")
    assert "No matching" in output(*pip, f"--platform=manylinux_2_27_{PROCESSOR}")


def test_the_tag_follows_what_the_binaries_need():
    small, minor = SMALL.read_bytes(), max(28, *glibc_symbols(SMALL).values())
    assert wheel.platform_tag([CORE.read_bytes(), small]) == f"manylinux_2_{minor}_{PROCESSOR}"
    assert wheel.platform_tag([small.replace(b"libc.so.6", b"libq.so.6")]) == f"linux_{PROCESSOR}"
    assert wheel.platform_tag([small[:18] + b"\xb7\0" + small[20:]]).endswith("_aarch64")


@seed(1)
@settings(max_examples=100, deadline=None, database=None)
@given(st.dictionaries(st.integers(-2048, 63), st.integers(0, 255)), st.integers(0, 1 << 17))
def test_a_damaged_binary_still_gets_a_tag(changes, length):
    binary = bytearray(SMALL.read_bytes())  # Its header is at the start, its sections at the end.
    for at, value in changes.items():
        binary[at] = value
    assert re.fullmatch(r"(many)?linux_\w+", wheel.platform_tag([bytes(binary[:length])]))


def missing_line(source, build, *options, **env):
    """The one line of a configuration that finds none of the system's libraries."""
    hidden = [
        f"-DCMAKE_FIND_ROOT_PATH={build}",
        *(f"-DCMAKE_FIND_ROOT_PATH_MODE_{kind}=ONLY" for kind in ("INCLUDE", "LIBRARY", "PACKAGE")),
    ]
    text = output(
        shutil.which("cmake"),
        "-GNinja",
        "-S",
        source,
        "-B",
        build,
        "-DYETO_TESTS=OFF",
        *hidden,
        *options,
        env=os.environ | env,
    )
    assert text.count("CMake Error") == 1, text
    (line,) = (line for line in text.splitlines()[-12:] if "Building Yeto needs" in line)
    return line


def apt_names(line):
    return set(re.search("apt-get install (.*?)`", line)[1].split())


def test_a_build_names_all_missing_packages_in_one_line(tmp_path):
    line = missing_line(ROOT, tmp_path)
    assert apt_names(line) == set(
        re.findall(r'"(\S+-dev)"', (ROOT / "scripts/setup.py").read_text().partition("APT_TEST")[0])
    )
    assert re.search("dnf install .*yaml-cpp-devel.*brew install .*openssl@3", line)


@pytest.mark.parametrize("version, package", [(None, "g++"), ("11", "g++-12")])
def test_a_missing_or_old_compiler_is_in_that_line(tmp_path, monkeypatch, version, package):
    monkeypatch.delenv("CXX", raising=False)
    if version:
        (tmp_path / "bin").mkdir()
        (tmp_path / "bin/c++").write_text(f"#!/bin/sh\necho {version}\n")
        (tmp_path / "bin/c++").chmod(0o755)
    line = missing_line(ROOT, tmp_path, "-DCMAKE_FIND_ROOT_PATH_MODE_PROGRAM=ONLY")
    assert {package, "python3-dev", "libssl-dev"} <= apt_names(line)


def test_the_sources_in_the_wheel_need_no_header_only_library(tmp_path):
    with tarfile.open(CORE.with_name(wheel.SOURCES)) as archive:
        assert not [name for name in archive.getnames() if name.endswith("_test.cc")]
    subprocess.run(["tar", "-xf", CORE.with_name(wheel.SOURCES), "-C", tmp_path], check=True)
    compiled = {"libssl-dev", "zlib1g-dev", "libzstd-dev", "libpcre2-dev", "libyaml-cpp-dev"}
    assert apt_names(missing_line(tmp_path, tmp_path)) == compiled
