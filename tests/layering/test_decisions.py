# SPDX-License-Identifier: Apache-2.0
"""In the fleet, only fleet/resolve and fleet/spec change flags, and resolve does no I/O."""

import re

import pytest
from shared.paths import ROOT

FLEET = ROOT / "src/yeto/fleet"
CHANGES_FLAGS = re.compile(
    r"(\.|->)(set|forget)\(|\b(set_exchange|apply_limit_rule|use_default_\w*store|inherit_flags)\("
    r"|(?<!const )(?<!const config::)\bFlagValues&|(record_?|launch\.record)(\.|->)flags =[^=]"
)
# They write a command line, which is then resolved like any other.
COMMAND_LINES = {"ops/controller/notify.cc", "ops/rl_ssh/rl_ssh_steps.cc", "sim/copies.cc"}
DOES_IO = re.compile(
    r"\b(getenv|variable|read_\w+|write_\w+|size_of|size_model|make_plan|choose_fleet|run_captured"
    r"|wall_now|make_ulid|exists|is_directory|absolute|Providers|Bridge)\("
)


def files_with(pattern, folder):
    return {
        str(path.relative_to(FLEET))
        for path in folder.rglob("*")
        if path.suffix in (".cc", ".h") and not path.stem.endswith(("_test", "_testing", "_fuzz"))
        if pattern.search(re.sub(r"(^|\s)// .*", "", path.read_text(encoding="utf-8")))
    }


def test_only_resolve_changes_flags():
    found = files_with(CHANGES_FLAGS, FLEET)
    assert {name for name in found if not name.startswith(("resolve/", "spec/"))} == COMMAND_LINES


def test_resolve_asks_neither_files_nor_the_network():
    assert files_with(DOES_IO, FLEET / "resolve") == set()


@pytest.mark.parametrize(
    ("pattern", "line"),
    [
        (CHANGES_FLAGS, 'flags.set("epochs", setting);'),
        (CHANGES_FLAGS, "void tune(config::FlagValues& flags);"),
        (CHANGES_FLAGS, "record.flags = with_flags(record.flags, changes);"),
        (DOES_IO, "const auto model = size_model(flags);"),
    ],
)
def test_the_rules_see_what_they_forbid(pattern, line):
    assert pattern.search(line)
