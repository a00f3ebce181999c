# SPDX-License-Identifier: Apache-2.0
"""Goal: the installed binaries start on glibc 2.28.

Method: objdump and pip. tests/hosts/test_old_glibc.py runs the binaries on the real library.
"""

import os
import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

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
