# SPDX-License-Identifier: Apache-2.0
"""Code asks the table of recipe behaviors, and never compares version numbers."""

import re
from functools import cache
from pathlib import Path

import pytest
from shared.paths import ROOT

from yeto._core import flags

VERSION = r"recipe[-_]version"
OPERATOR = r"\s*(?:[<>]=?|[=!]=)\s*"
COMPARISON = re.compile(
    rf"{VERSION}\w*(?:\([\w.]*\))?(?:[\"\]), \d]|\.text\(\))*"
    rf"(?:{OPERATOR}|\b(?:not )?in [(\[{{])[\"\\]*\d"
    rf"|\d{OPERATOR}[\w.]*{VERSION}"
    r'|(?:integer|number)\("recipe-version"'
    r"|(?<!-)recipe-version=\d"
)
USE = re.compile(r'Behavior::k(\w+)|recipe_has\(\s*(?:[\w.]+, )?"(\w+)"|recipe-version:(\w+)')


@cache
def sources() -> dict[Path, str]:
    return {
        path: path.read_text()
        for folder in ("src", "apps", "python")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".cc", ".h", ".def", ".py") and path.name != "recipe_behaviors.def"
    }


def test_no_source_compares_a_version() -> None:
    found = {path: COMPARISON.findall(text) for path, text in sources().items() if "recipe" in text}
    assert {path: places for path, places in found.items() if places} == {}


@pytest.mark.parametrize(
    "line",
    [
        "options.recipe_version >= 3",
        "3 <= options.recipe_version",
        "options.recipe_version in (1, 2)",
        'int(recipe.get("recipe_version", 3)) < 3',
        'flags.text("recipe-version") == "1"',
        'recipe_version_of(flags).text() == "3"',
        'version = flags.integer("recipe-version");',
        '.needs = "recipe-version!=1,2"',
        '.when = "recipe-version=3"',
    ],
)
def test_the_search_finds_a_comparison(line: str) -> None:
    assert COMPARISON.search(line)


def test_the_sources_ask_for_exactly_the_behaviors_of_the_table() -> None:
    used = {"".join(groups) for text in sources().values() for groups in USE.findall(text)}
    assert used == {name for name, _, _ in flags.recipe_behaviors()}
    with pytest.raises(KeyError, match="FolderSplit"):
        flags.recipe_has(3, "FolderSplit")


def test_the_flag_offers_each_version() -> None:
    versions = range(1, flags.LATEST_RECIPE_VERSION + 1)
    assert flags.flags_of("launch")["recipe-version"]["choices"] == "|".join(map(str, versions))
    assert {since for _, since, _ in flags.recipe_behaviors()} == set(versions[1:])


def test_released_versions_gain_and_lose_no_behavior() -> None:
    first_versions = [since for _, since, _ in flags.recipe_behaviors()]
    assert [first_versions.count(version) for version in (2, 3, 4)] == [6, 22, 20]
