# SPDX-License-Identifier: Apache-2.0
"""Counts the JUnit reports of ctest and pytest. A skip that is not expected is a failure."""

from __future__ import annotations

import re
import xml.etree.ElementTree as ElementTree
from dataclasses import dataclass, field
from pathlib import Path

REASON_LINES = 40  # of each failed test
# Set-up installs all that tests need, but it cannot grant privileges.
EXPECTED_SKIP = re.compile(r"may not create .*namespaces|needs? root")


def name_of(case: ElementTree.Element) -> str:
    file, name = case.get("classname", ""), case.get("name", "?")
    return name if file in ("", name) else f"{file}.{name}"


def reason_of(case: ElementTree.Element) -> str:
    """A failed test's output from its assertion on. Of a long one, the beginning and the end."""
    text = case.findtext("failure") or case.findtext("error") or case.findtext("system-out", "")
    first = re.search(r"^(>|E  |.*: Failure$|.*ERROR: \w+Sanitizer)", text, re.MULTILINE)
    lines = text[first.start() if first else 0 :].strip().splitlines()
    errors = [line for line in lines if line.startswith((">", "E  "))]
    lines = errors + lines[-1:] if errors else lines
    if len(lines) > REASON_LINES:
        lines[REASON_LINES // 2 : -REASON_LINES // 2] = ["..."]
    return "\n".join(f"  | {line[:500]}" for line in lines)


@dataclass
class Count:
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    failures: list[str] = field(default_factory=list)  # names, as far as their runner tells them
    skips: list[str] = field(default_factory=list)  # names with reasons
    reasons: dict[str, str] = field(default_factory=dict, compare=False)  # of the failures

    def add(self, other: Count) -> None:
        self.passed += other.passed
        self.failed += other.failed
        self.skipped += other.skipped
        self.failures += other.failures
        self.skips += other.skips
        self.reasons |= other.reasons

    def fail(self, case: ElementTree.Element) -> None:
        self.failed += 1
        self.failures.append(name_of(case))
        self.reasons[name_of(case)] = reason_of(case)

    def skip(self, case: ElementTree.Element, reason: str) -> None:
        if not EXPECTED_SKIP.search(reason):
            self.fail(case)
            self.reasons[name_of(case)] = f"  | E  unexpected skip: {reason}"
            return
        self.skipped += 1
        self.skips.append(f"{name_of(case)} ({reason})")

    def __str__(self) -> str:
        text = f"{self.passed} passed, {self.failed} failed"
        return f"{text}, {self.skipped} skipped" if self.skipped else text


def count_ctest(path: Path) -> Count:
    """Counts a JUnit file of ctest; a test that could not be started is a failed one."""
    count = Count()
    for case in ElementTree.parse(path).getroot().iter("testcase"):
        status, output = case.get("status"), case.findtext("system-out", "")
        if status == "run":
            count.passed += 1
        elif status == "disabled":
            count.skip(case, "disabled")
        elif skipped := re.search(r": Skipped\n(.*)\n+\[  SKIPPED \]", output):
            count.skip(case, skipped[1])
        else:
            count.fail(case)
    return count


def count_pytest(path: Path) -> Count:
    count = Count()
    for case in ElementTree.parse(path).getroot().iter("testcase"):
        children = {child.tag for child in case}
        if children & {"failure", "error"}:
            count.fail(case)
        elif (skipped := case.find("skipped")) is not None:
            count.skip(case, skipped.get("message", "no reason"))
        else:
            count.passed += 1
    return count


def agree(count: Count, code: int) -> Count:
    """A runner that failed although every counted test passed has failed once more."""
    if code != 0 and count.failed == 0:
        count.failed += 1
    return count
