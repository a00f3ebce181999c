# SPDX-License-Identifier: Apache-2.0
"""A kind of job lives in its folder. Other code asks its record in src/yeto/config/job_kind.cc."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# Its own folder, the row reader and the token cache.
PREFERENCE_HOMES = ("python/yeto/tasks/preference/", "src/yeto/data/", "python/yeto/text/")


def sources_with(pattern, *folders):
    return [
        path.relative_to(ROOT).as_posix()
        for folder in folders
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".cc", ".h", ".def", ".py", ".pyi", ".js")
        and not path.stem.endswith(("_test", "_testing", "_fuzz", "_bench"))
        and re.search(pattern, path.read_text(encoding="utf-8"))
    ]


def test_dpo_is_named_in_at_most_five_other_source_files():
    word = r"Dpo|(?<![a-zA-Z])(dpo|DPO)"  # Not "endpoint".
    found = sources_with(word, "src", "apps", "include", "python/src", "python/yeto")
    outside = [name for name in found if not name.startswith(PREFERENCE_HOMES)]
    assert "src/yeto/config/job_kind.cc" in outside and len(outside) <= 5, outside


def test_the_learner_does_not_import_rl_even_by_name():
    assert sources_with(r"yeto\.rl\b", "python/yeto/learner") == []
