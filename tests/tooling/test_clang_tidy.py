# SPDX-License-Identifier: Apache-2.0
"""clang-tidy finds bugs in new C++ files, tests included, and leaves older files alone."""

import shutil

import pytest

import clang_tidy

BUG = "inline double half(int x) { return 1.0 * (x / 2) + 0.5; }\n"


@pytest.fixture
def check(tmp_path, monkeypatch):
    program = clang_tidy.find_program()
    assert program, "`scripts/setup check` installs clang-tidy"
    shutil.copy(clang_tidy.ROOT / ".clang-tidy", tmp_path)
    monkeypatch.setattr(clang_tidy, "ROOT", tmp_path)
    monkeypatch.setattr(clang_tidy, "PASSED", tmp_path / "passed")

    def run(new, old=""):
        (tmp_path / "old.h").write_text(old)
        (tmp_path / "new.cc").write_text(f'#include "old.h"\n{new}')
        return clang_tidy.findings(program, tmp_path / "unit.cc", ["new.cc"], ["c++", "-std=c++20"])

    return run


@pytest.mark.slow(reason="needs clang-tidy")
def test_bug_in_a_new_file_is_found_also_after_a_clean_run(check):
    assert check("int x;\n") == ""
    assert "bugprone-integer-division" in check(BUG)
    assert "bugprone-integer-division" in check(BUG)


@pytest.mark.slow(reason="needs clang-tidy")
def test_bug_in_an_older_header_is_not_reported(check):
    assert check("int x;\n", old=BUG) == ""


def test_new_tests_are_checked_and_older_files_are_not():
    new = clang_tidy.new_files()
    assert "src/yeto/base/child_process_test.cc" in new
    assert "src/yeto/base/base_test.cc" not in new
