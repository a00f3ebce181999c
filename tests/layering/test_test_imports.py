# SPDX-License-Identifier: Apache-2.0
"""Tests share code only through the package `shared`."""

import re

from shared.paths import TESTS

# A pattern also finds imports in the code strings that tests give to child processes.
IMPORT = re.compile(r"\b(?:from|import) (?:[\w.]*\.)?(test_\w+|conftest)\b")


def test_no_test_or_helper_imports_a_test() -> None:
    files = sorted(TESTS.rglob("*.py"))
    modules = {path.stem for path in files}
    found = [
        f"{path.relative_to(TESTS)} imports {name}"
        for path in files
        for name in IMPORT.findall(path.read_text(encoding="utf-8"))
        if name in modules
    ]
    assert not found, "move the imported code to tests/shared"
