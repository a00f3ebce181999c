# SPDX-License-Identifier: Apache-2.0
"""A running fleet reads its RunSpec and no flag, and only Place examines the scheme of a place."""

import re

import pytest
from shared.paths import ROOT

WITHOUT_FLAGS = ("run", "rent", "control", "node", "relay", "view", "providers")
FLAG_BY_NAME = re.compile(
    r"\bFlagNames?\b|\bconfig::\w+\([^;]*\bflags\b"
    r"|flags_?(\.|->)(find|given|has|text|list|integer|number|on|set|forget|all|typed_name)\("
)
SCHEMES = "file|s3a?|r2|oss|gs|az|abfss?|hf|hub|modal|modal-volume|nebius-fs|https?|memory"
SCHEME_TEST = re.compile(rf'"://"|"({SCHEMES}):(//?/?)?"|_with\("({SCHEMES})://')
# Their URLs are no places.
OTHER_URLS = {
    "src/yeto/data/rows/image_files.cc",  # The addresses of images in rows.
    "src/yeto/data/traces/redactor.cc",  # Passwords in any URL.
    "src/yeto/net/proxy.cc",  # HTTPS_PROXY.
}


def lines_with(pattern, *folders):
    return [
        f"{path.relative_to(ROOT)}:{number}"
        for folder in folders
        for path in sorted((ROOT / folder).rglob("*"))
        if path.suffix in (".cc", ".h") and not path.stem.endswith(("_test", "_testing", "_fuzz"))
        if pattern.search(text := path.read_text(encoding="utf-8"))
        for number, line in enumerate(text.splitlines(), 1)
        if pattern.search(re.sub(r"(^|\s)// .*", "", line))
    ]


def test_the_modules_of_a_running_fleet_neither_read_nor_set_a_flag_by_name():
    assert lines_with(FLAG_BY_NAME, *(f"src/yeto/fleet/{name}" for name in WITHOUT_FLAGS)) == []


def test_only_place_examines_a_scheme():
    found = lines_with(SCHEME_TEST, "src", "apps", "python/src")
    assert {line.partition(":")[0] for line in found} == {"src/yeto/base/place.cc", *OTHER_URLS}


@pytest.mark.parametrize(
    ("pattern", "line"),
    [
        (FLAG_BY_NAME, 'record->flags.has("control-store")'),
        (FLAG_BY_NAME, "config::is_rl(record_.flags)"),
        (SCHEME_TEST, 'place.find("://")'),
        (SCHEME_TEST, 'place.starts_with("file:")'),
        (SCHEME_TEST, 'url.starts_with("s3://yeto-tmp-")'),
    ],
)
def test_the_rules_see_what_they_forbid(pattern, line):
    assert pattern.search(line)
