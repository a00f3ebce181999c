# SPDX-License-Identifier: Apache-2.0
"""`scripts/test --changed` finds the tests for what a diff touches."""

import subprocess
from fnmatch import filter as matching

import pytest
from changed_tests import ROOT, SUBJECTS, changed_files, modules, select, subjects_of

import tidy


def test_every_source_has_tests_and_every_pattern_a_source():
    names = tidy.tracked(ROOT)
    sources = [
        name
        for name in names
        if name.startswith(("src/", "apps/", "python/")) and name.endswith((".cc", ".h", ".py"))
    ]
    assert [name for name in sources if subjects_of(name) == {"tests/layering"}] == []
    patterns = {pattern for patterns in SUBJECTS.values() for pattern in patterns}
    assert [pattern for pattern in patterns if not matching(names, f"{pattern}*")] == []
    folders = {path.parent.name for path in ROOT.glob("tests/*/test_*.py")}
    assert folders - {"cloud_lab"} == set(SUBJECTS)


@pytest.mark.parametrize(
    ("name", "python", "labels"),
    [
        ("python/yeto/tasks/preference/loss.py", "layering preference", ""),
        ("src/yeto/adapter/merge.cc", "layering results serving", "adapter"),
        ("src/yeto/adapter/adapter_merge_test.cc", "", "adapter"),
        ("src/yeto/adapter/README.md", "docs", ""),
        ("include/yeto.h", "compat layering", "c"),
        ("tests/sft/test_loss.py", "layering sft/test_loss.py", ""),
        ("tests/sft/test_deleted.py", "layering", ""),
    ],
)
def test_a_file_selects_its_tests(name, python, labels):
    selection = select([name])
    assert selection.python == {f"tests/{one}" for one in python.split()}
    assert selection.labels == set(labels.split())


def test_a_header_selects_the_modules_that_include_it():
    labels = select(["src/yeto/codec/codec.h"]).labels
    assert {"codec", "sync/jobs"} <= labels and "data/rows" not in labels
    assert select(["cmake/CompileTime.cmake"]).labels >= set(modules())


def test_a_fixture_selects_the_tests_that_use_it():
    tests = select(["tests/shared/wandb_server.py"]).python
    assert "tests/dashboard/test_wandb.py" in tests and "tests/sft/test_loss.py" not in tests
    assert len(select(["tests/conftest.py"]).python) == len(SUBJECTS)


def test_a_diff_has_committed_renamed_and_new_files(tmp_path):
    commit = "git add . && git -c user.name=t -c user.email=t commit -qm t"
    script = f"git init -q && echo 1 >old && touch same && {commit} && git mv old new && {commit}"
    subprocess.run(f"{script} && touch 'é b'", shell=True, cwd=tmp_path, check=True)
    assert changed_files("HEAD", tmp_path) == ["é b"]
    assert changed_files("HEAD~1", tmp_path) == ["new", "old", "é b"]
    with pytest.raises(SystemExit, match="cannot compare with typo"):
        changed_files("typo", tmp_path)
