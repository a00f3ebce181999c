# SPDX-License-Identifier: Apache-2.0
"""Goal: the last line of `make test` is true. Method: reports of each runner, made by hand."""

from __future__ import annotations

import importlib.util
import threading
from pathlib import Path

import pytest
from shared.paths import ROOT

spec = importlib.util.spec_from_file_location("yeto_test_stages", ROOT / "scripts" / "test.py")
assert spec and spec.loader
stages = importlib.util.module_from_spec(spec)
import sys  # noqa: E402

sys.modules[spec.name] = stages  # dataclasses look their module up
spec.loader.exec_module(stages)

CTEST = """<testsuite name="x" tests="4">
<testcase name="a" status="run"/><testcase name="b" status="fail"><failure message=""/></testcase>
<testcase name="c" status="notrun"/><testcase name="d" status="disabled"/></testsuite>"""
PYTEST = """<testsuites><testsuite>
<testcase name="a"/><testcase name="b"><failure message=""/></testcase>
<testcase classname="tests.test_x" name="c"><error message=""/></testcase>
<testcase name="d"><skipped message="needs root"/></testcase>
</testsuite></testsuites>"""


def write(folder: Path, text: str) -> Path:
    path = folder / "report.xml"
    path.write_text(text)
    return path


def test_ctest_counts_what_could_not_run_as_failed(tmp_path: Path) -> None:
    count = stages.count_ctest(write(tmp_path, CTEST))
    assert (count.passed, count.failed, count.skipped) == (1, 3, 0)
    assert count.failures == ["b", "c", "d"]


def test_pytest_counts_errors_as_failed(tmp_path: Path) -> None:
    count = stages.count_pytest(write(tmp_path, PYTEST))
    assert (count.passed, count.failed, count.skipped) == (1, 2, 1)
    assert count.failures == ["b", "tests.test_x.c"]
    assert count.skips == ["d (needs root)"]


def test_the_assertion_of_a_failed_test_is_at_the_end_of_the_output(tmp_path, monkeypatch, capsys):
    source = "import warnings\ndef test_a():\n    for i in range(200):\n"
    source += "        warnings.warn(str(i)); print(i)\n    assert i == 7\n"
    (tmp_path / "test_a.py").write_text(source)
    stage = stages.Stage("python", lambda: stages.pytest("python", "", "-n0", str(tmp_path)))
    monkeypatch.setattr(stages, "LOGS", tmp_path / "logs")
    monkeypatch.setattr(stages, "stages_of", lambda _: [stage])
    monkeypatch.setattr(sys, "argv", ["test"])
    assert stages.main() == 1
    assert "assert 199 == 7" in "".join(capsys.readouterr().out.splitlines()[-5:])


def test_the_cpu_time_of_a_stage_includes_the_processes_that_its_tests_detach(
    tmp_path, monkeypatch
):
    source = "import os, subprocess, sys\ndef test_a():\n"
    source += "    code = 'import os, time\\nos.fork() and os._exit(0)\\n'\n"
    source += "    code += 'while time.process_time() < 2: pass'\n"
    source += "    subprocess.run([sys.executable, '-c', code], stdout=subprocess.PIPE)\n"
    (tmp_path / "test_a.py").write_text(source)
    monkeypatch.setattr(stages, "LOGS", tmp_path)
    stage = stages.Stage("python", lambda: stages.pytest("python", "", "-n0", str(tmp_path)))
    stages.run_stage(stage, set())
    assert stage.good and stage.cpu_seconds >= 2  # That is the work done, however long it takes.


def test_check_all_repeats_only_what_has_not_passed(tmp_path, monkeypatch):
    source = f"import pathlib, pytest\nLOG = pathlib.Path({str(tmp_path / 'ran')!r})\n"
    source += "@pytest.mark.parametrize('name', 'ab')\ndef test_it(name):\n"
    source += "    LOG.open('a').write(name)\n    assert LOG.read_text() != 'ab'\n"
    (tmp_path / "test_a.py").write_text(source)
    monkeypatch.setattr(stages, "LOGS", tmp_path)

    def count(
        run=lambda: stages.pytest("slow", "", "-n1", str(tmp_path), record=tmp_path / "slow"),
    ):
        stage = stages.Stage("slow", run, record=tmp_path / "slow.json")
        stages.run_stage(stage, set())
        return stage.count.passed, stage.count.failed

    assert [count(), count(), count(run=None)] == [(1, 1), (2, 0), (2, 0)]
    assert (tmp_path / "ran").read_text() == "abb"
    assert "test_it[b] failed:" in (tmp_path / "slow.log").read_text()


def test_an_unexpected_skip_fails(tmp_path):
    count = stages.count_pytest(write(tmp_path, PYTEST.replace("needs root", "no vllm")))
    assert (count.failed, count.skipped) == (3, 0)
    assert "unexpected skip: no vllm" in count.reasons["d"]


def test_ctest_repeats_only_what_has_not_passed(tmp_path, monkeypatch):
    folder = tmp_path / "build" / "wheel"
    folder.mkdir(parents=True)
    (folder / "CTestTestfile.cmake").write_text(
        'add_test(a sh -c "echo a >>ran")\nadd_test(b sh -c "echo b >>ran; test -e fixed")\n'
        "set_tests_properties(a b PROPERTIES LABELS x)\n"
    )
    monkeypatch.setattr(stages, "ROOT", tmp_path)
    monkeypatch.setattr(stages, "LOGS", tmp_path)
    assert stages.ctest("wheel", ["x"], tmp_path / "passed").failures == ["b"]
    (folder / "fixed").touch()
    assert str(stages.ctest("wheel", ["x"], tmp_path / "passed")) == "2 passed, 0 failed"
    assert sorted((folder / "ran").read_text().split()) == ["a", "b", "b"]


@pytest.mark.parametrize("suite", ["--check-all", "--check-release"])
def test_what_has_passed_counts_for_other_files_only_with_failed(suite, tmp_path, monkeypatch):
    def commit():
        line = "git init && git add . && git -c user.name=t -c user.email=t commit -m t"
        stages.subprocess.run(line, shell=True, cwd=tmp_path, check=True)

    def remembers(*words):
        record = stages.stages_of(stages.parse_arguments(words))[1].record
        known = record.exists()
        record.touch()
        return known

    monkeypatch.setattr(stages, "ROOT", tmp_path)
    (tmp_path / ".gitignore").write_text("build")
    commit()
    assert [remembers(), remembers(), remembers("--failed")] == [False, False, True]
    assert [remembers(suite), remembers(suite)] == [False, True]
    (tmp_path / "fix").touch()
    assert remembers(suite, "--failed")
    assert [remembers(suite), remembers(suite)] == [False, False]
    commit()
    assert [remembers(suite, "--failed"), remembers(suite)] == [True, False]


def test_changed_runs_the_sanitizers_and_clang_tidy_that_apply(tmp_path, monkeypatch):
    def names(file):
        monkeypatch.setattr(stages.changed_tests, "changed_files", lambda base: [file])
        return " ".join(one.name for one in stages.stages_of(stages.parse_arguments(["--changed"])))

    monkeypatch.setattr(stages, "ROOT", tmp_path)
    assert names("python/yeto/rl/rounds/loop.py") == "wheel lint cpp python-diff"
    assert names("src/yeto/base/json_impl.cc") == "wheel lint cpp python-diff tidy asan tsan"


def test_skipped_cpp_test_is_named_with_its_reason(tmp_path):
    output = "[ RUN      ] A.B\na.cc:3: Skipped\nneeds root\n[  SKIPPED ] A.B (0 ms)\n"
    case = f'<testcase name="A.B" status="notrun"><system-out>{output}</system-out></testcase>'
    count = stages.count_ctest(write(tmp_path, f"<testsuite>{case}</testsuite>"))
    assert (count.failed, count.skipped, count.skips) == (0, 1, ["A.B (needs root)"])


def test_background_stage_runs_beside_the_one_before_and_ends_before_the_next():
    both, order = threading.Barrier(2, timeout=60), []

    def meet(name):
        both.wait()
        order.append(name)
        return stages.Count(passed=1)

    stages.run_stages([
        stages.Stage("python", lambda: meet("python")),
        stages.Stage("build", lambda: meet("build"), background=True),
        stages.Stage("cpp", lambda: order.append("cpp") or stages.Count(passed=1)),
    ])  # fmt: skip
    assert sorted(order[:2]) == ["build", "python"] and order[2] == "cpp"


def test_runner_that_dies_after_good_tests_has_failed() -> None:
    assert stages.agree(stages.Count(passed=3), 1).failed == 1
    assert stages.agree(stages.Count(passed=3), 0).failed == 0
    assert stages.agree(stages.Count(passed=3, failed=2), 1).failed == 2


def test_last_line_has_the_form_that_is_read_by_machines() -> None:
    assert str(stages.Count(12, 0)) == "12 passed, 0 failed"
    assert str(stages.Count(12, 1, 2)) == "12 passed, 1 failed, 2 skipped"


def test_stage_that_ran_nothing_has_failed() -> None:
    stage = stages.Stage("empty", lambda: stages.Count())
    stages.run_stage(stage, set())
    assert not stage.good and stage.note == "ran no test"


def test_stage_whose_need_was_not_built_is_not_run() -> None:
    ran: list[str] = []
    stage = stages.Stage("e2e", lambda: ran.append("x"), needs=("install",))
    stages.run_stage(stage, {"install"})
    assert not stage.good and not ran and "install" in stage.note


def test_stage_that_cannot_build_blocks_its_dependents() -> None:
    def broken() -> None:
        raise stages.StageError("no compiler")

    unbuilt: set[str] = set()
    stages.run_stage(stages.Stage("install", broken), unbuilt)
    assert unbuilt == {"install"}


def test_unknown_stage_is_refused(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(stages, "ROOT", tmp_path)
    with pytest.raises(SystemExit, match="no stage typo"):
        stages.stages_of(stages.parse_arguments(["--stages", "lint,typo"]))


def test_fuzz_targets_are_read_from_ninja() -> None:
    listing = (
        "cmake_object_order_depends_target_b_fuzz: phony\nb_fuzz: phony\nsrc/b_fuzz: LINK\n"
        "a_fuzz: phony\nb_fuzz.cc.o: CXX\nall: phony\n"
    )
    assert stages.fuzz_names(listing) == ["a_fuzz", "b_fuzz"]


def test_fuzzers_take_turns_until_there_are_enough_inputs_or_a_finding() -> None:
    turns = {"fast": [40, 40, 40, 40], "slow": [1, 1, 1, 0]}
    assert stages.fuzz_until(100, list(turns), lambda name: turns[name].pop(0)).passed == 2
    assert turns == {"fast": [40], "slow": [0]}
    assert stages.fuzz_until(100, list(turns), lambda name: turns[name].pop(0)).failures == ["slow"]


def test_fuzz_inputs_are_read_from_the_last_run() -> None:
    log = "stat::number_of_executed_units: 12\nx\nstat::number_of_executed_units: 345\n"
    assert stages.fuzz_inputs(log) == 345
    assert stages.fuzz_inputs("==1==ERROR: AddressSanitizer") == 0
