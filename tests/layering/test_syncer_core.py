# SPDX-License-Identifier: Apache-2.0
"""The parts of the syncer's core stay small, and know neither Core nor which exchange runs."""

import re

from shared.paths import ROOT

MEMBERS_MAX = 40
CODE = {
    path.name: re.sub(r"//.*", "", path.read_text(encoding="utf-8"))
    for path in (ROOT / "src/yeto/sync/core").iterdir()
    if path.suffix in (".cc", ".h") and not path.stem.endswith(("_test", "_testing", "_world"))
}
CLASS = re.compile(
    r"^(?:class|struct) (\w+)(?: final)?(?: : (?:public )?(\w+))? \{$(.*?)^\};", re.M | re.S
)
# In a class or in one of its structs.
MEMBER = re.compile(r"^ {2,4}(?!return|using|static)\w[\w:<>,&* ]* \w+(;| = |\{)", re.M)


def files_with(pattern):
    return {name for name, code in CODE.items() if re.search(pattern, code)}


def test_only_the_factory_tests_the_exchange_mode():
    mode = r"(\.|->)exchange\b|\bmerges_in_lockstep\b|\bhas_equal_quotas\b"
    assert files_with(mode) == {
        "exchange_factory.cc",
        "events.h",
    }  # The latter defines the options.


def test_no_part_refers_to_core_or_has_a_friend():
    own = {"core.h", "core.cc", "core_join.cc", "core_status.cc"}
    assert files_with(r"\bCore\b|/core\.h") == own
    assert files_with(r"\bfriend\b") == set()


def test_no_class_has_too_many_members_with_its_bases_and_structs():
    classes = {
        name: (base, body) for code in CODE.values() for name, base, body in CLASS.findall(code)
    }

    def members(name):
        base, body = classes[name]
        return len(MEMBER.findall(body)) + (members(base) if base else 0)

    assert members("WeightRounds") > members("Rounds") > members("Exchange") > 0
    assert {name: members(name) for name in classes if members(name) > MEMBERS_MAX} == {}
