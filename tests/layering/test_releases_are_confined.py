# SPDX-License-Identifier: Apache-2.0
"""Only the migration module knows a recipe version or an earlier release, also in comments."""

import re

import pytest
from shared.paths import ROOT

KNOWS_A_RELEASE = re.compile(
    r"recipe[ _-]?(versions?\b|behavior|[1-5]\b)|recipe_has|\bBehavior::"
    r"|\b(first|second|earlier|older|previous|former)[ _]+(releases?|yeto)\b"
    r"|\b(earlier|older) recipes?\b|\bolder (syncer|learner|node|head|peer)s?\b"
    r"|\bold_merge|legacy_interval"
    r"|\b(releases?|yeto)( up to)? 0\.\d|(?<![=\w.])(?<!Miles )0\.[1-4]\.0(?![\w.])",
    re.IGNORECASE,
)
ALLOWED = {
    # Stored config files may have this key.
    "src/yeto/config/hints.cc": '{"recipe-version", "",',
    # A field of the token cache's key, which stored caches are found by.
    "src/yeto/data/build/build_recipe_json.cc": 'source["recipe_version"] = 3;',
    "python/yeto/rl/trainers/miles/versions.py": "Miles",
}


def sources():
    for folder in "src", "apps", "python":
        for path in sorted((ROOT / folder).rglob("*")):
            is_test = re.search(r"_(test|fuzz|bench|testing)$", path.stem)
            is_source = path.suffix in (".h", ".cc", ".def", ".inc", ".py", ".pyi")
            if is_source and not is_test and path.parent.name != "migrate":
                yield path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")


def mentions(text, allowed=None):
    """A phrase may continue on the next line of its comment."""
    lines = (line for line in text.splitlines() if not (allowed and allowed in line))
    joined = " ".join(re.sub(r"^\s*(//|#)?\s*", "", line) for line in lines)
    return [found[0] for found in KNOWS_A_RELEASE.finditer(joined)]


def test_no_other_source_knows_a_recipe_version_or_an_earlier_release():
    found = {name: mentions(text, ALLOWED.get(name)) for name, text in sources()}
    assert {name: words for name, words in found.items() if words} == {}


@pytest.mark.parametrize(
    "text",
    [
        'options.recipe_has("FolderSplits")',
        'flags.text("recipe-version")',
        "bool first_release = false;",
        "// Up to 0.3.0 there was none.",
        "// This is what an earlier\n// release wrote.",
        "# From recipe 4 on.",
    ],
)
def test_a_mention_is_found(text):
    assert mentions(text)
