# SPDX-License-Identifier: Apache-2.0
"""A pytest plugin. With `--passed=FILE` it leaves out the tests in that file, and adds each test
that passes, so that an interrupted run can continue. It prints each failure at once."""

from pathlib import Path
from typing import Any


def read(path: Path) -> set[str]:
    return set(path.read_text().splitlines()) if path.exists() else set()


class Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._spoiled: set[str] = set()

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.failed:
            print(f"\n{report.nodeid} failed:\n{report.longreprtext}", flush=True)
        if not report.passed:
            self._spoiled.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid not in self._spoiled:
            with open(self._path, "a") as file:
                print(report.nodeid, file=file)


def pytest_addoption(parser: Any) -> None:
    parser.addoption("--passed")


def pytest_configure(config: Any) -> None:
    if not hasattr(config, "workerinput"):
        # The replacement of a crashed worker must collect the same tests as the others did.
        config.option.passed_before = sorted(read(Path(config.option.passed)))
        config.pluginmanager.register(Recorder(Path(config.option.passed)))


def pytest_configure_node(node: Any) -> None:
    node.workerinput["passed_before"] = node.config.option.passed_before


def pytest_collection_modifyitems(config: Any, items: list[Any]) -> None:
    passed = set(getattr(config, "workerinput", vars(config.option))["passed_before"])
    items[:] = [item for item in items if item.nodeid not in passed]
