# SPDX-License-Identifier: Apache-2.0
"""Without trust_remote_code, an Auto class of Transformers offers to run a folder's own code."""

import ast
import re

from shared.paths import ROOT

AUTO_LOADER = re.compile(r"(\bAuto[A-Z]\w+|auto_class\(.*\))\.from_(pretrained|config)")


def test_each_auto_class_is_told_whether_to_trust_code():
    for path in (ROOT / "python/yeto").rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(text)) if AUTO_LOADER.search(text) else ():
            if isinstance(node, ast.Call) and AUTO_LOADER.search(ast.unparse(node.func)):
                assert "trust_remote_code=" in ast.unparse(node), f"{path}:{node.lineno}"
