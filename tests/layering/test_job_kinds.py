# SPDX-License-Identifier: Apache-2.0
"""A kind of job lives in its folder. Other code asks its record in src/yeto/config/job_kind.cc."""

import re

from shared.paths import ROOT


def sources_with(pattern, *folders):
    return [
        path.relative_to(ROOT).as_posix()
        for folder in folders
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".cc", ".h", ".def", ".py", ".pyi", ".js")
        and not path.stem.endswith(("_test", "_testing", "_fuzz", "_bench"))
        and re.search(pattern, path.read_text(encoding="utf-8"))
    ]


def test_the_learner_does_not_import_rl_even_by_name():
    assert sources_with(r"yeto\.rl\b", "python/yeto/learner") == []
