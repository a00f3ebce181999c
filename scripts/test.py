# SPDX-License-Identifier: Apache-2.0
"""Runs every check and test, stage by stage, and counts over all runners.

    scripts/test [--check-all | --check-release | --changed [BASE]] [--stages lint,cpp,…]
                 [--failed] [--record-times]

CONTRIBUTING.md lists the stages of each suite.
A stage that fails does not stop the later ones, except those that need what it builds. A stage that
runs no test has failed. Below the table of times are the skipped tests, and the failed ones with
their assertions. The last line is `N passed, N failed`. Logs are in build/test-logs/.

At a commit without changes, --check-all and --check-release continue where they stopped:
build/passed/SUITE has the stages and tests that have passed. With --failed, every suite keeps that
record although the files have changed, and so repeats only what failed or did not run.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path

import aarch64
import changed_tests
import passed_tests
from test_reports import Count, agree, count_ctest, count_pytest

import clang_tidy
import setup

ROOT = Path(__file__).resolve().parent.parent
LOGS = ROOT / "build" / "test-logs"
JOBS = str(max(2, os.cpu_count() or 2))
# Tests often wait, so more of them run than there are cores. Each pytest worker holds torch.
CTEST_JOBS = str(int(JOBS) * 3 // 2)
PYTEST_WORKERS = "3"
QUICK = "not slow and not release"
TIMES = ROOT / "tests" / "times"  # Of each test file, by stage.
PYTEST_NO_TESTS = 5  # Its exit code.
# The cloud lab is a stage, because its machines would leave other tests too little CPU time.
LAB = "tests/cloud_lab"
INSTALLS = ("tests/install", "tests/hosts")
PROGRESS_SECONDS = 60
TAIL_LINES = 80
FUZZ_SECONDS = 10  # a turn of one target; `make check-all` gives each one turn
FUZZ_INPUTS = 10_000_000  # all targets together, by `make fuzz`
MODULES = changed_tests.modules()
# Their results must have the same bits on every processor.
NUMERIC_MODULES = ["tensor", "codec", "merge"]
# Their tests simulate hours of a run, which takes too long without optimisation.
SIMULATORS = ["sync/sim", "rl/sim", "fleet/sim"]
# Those whose tests have threads.
TSAN_MODULES = "base net sync/server sync/link sync/boundary fleet/relay fleet/control".split()


@dataclass
class Stage:
    """One row of the final table."""

    name: str
    run: Callable[[], Count]
    needs: tuple[str, ...] = ()
    background: bool = False  # runs beside the stage before it, at a lower priority
    count: Count = field(default_factory=Count)
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    note: str = ""
    record: Path | None = None  # It is written when the stage passes, which then is not run again.

    @property
    def good(self) -> bool:
        return self.count.failed == 0 and self.count.passed > 0


class StageError(Exception):
    """The stage could not run its tests; the text says why."""


class Lane(threading.local):
    """What the commands of this thread's stages are started with, and what they have used."""

    prefix: tuple[str, ...] = ()
    cpu_seconds = 0.0


LANE = Lane()


def environment() -> dict[str, str]:
    env = setup.build_environment()
    env.setdefault("UBSAN_OPTIONS", "print_stacktrace=1:halt_on_error=1")
    env.setdefault("TSAN_OPTIONS", "halt_on_error=1:second_deadlock_stack=1")
    env["YETO_BIN"] = str(setup.VENV / "bin" / "yeto")
    env["YETO_PYTHON"] = str(setup.PYTHON)
    env["TIMER_LEARNER_BIN"] = str(ROOT / "build" / "wheel" / "bench" / "timer_learner")
    return env


def logged(log: str, command: list[str], must: bool = True) -> int:
    """Runs a command into build/test-logs/LOG.log. On failure shows the end of the log."""
    path = LOGS / f"{log}.log"
    with open(path, "ab") as file:
        file.write(f"$ {' '.join(command)}\n".encode())
        file.flush()
        with subprocess.Popen(
            [*LANE.prefix, *command], cwd=ROOT, env=environment(), stdin=subprocess.DEVNULL,
            stdout=file, stderr=subprocess.STDOUT,
        ) as process:  # fmt: skip
            with ThreadPoolExecutor(max_workers=1) as waiter:
                ended = waiter.submit(os.wait4, process.pid, 0)
                while not wait([ended], PROGRESS_SECONDS).done:
                    output = path.read_text(errors="replace").rpartition("\n$ ")[2]
                    print(f"   {log}: {setup.progress_of(output)}", flush=True)
            _, status, usage = ended.result()
            code = process.returncode = os.waitstatus_to_exitcode(status)
    LANE.cpu_seconds += usage.ru_utime + usage.ru_stime
    if code != 0:
        lines = path.read_text(errors="replace").splitlines()[-TAIL_LINES:]
        print("\n".join(f"  | {line}" for line in lines), flush=True)
        if must:
            raise StageError(f"exit {code}: {' '.join(command)} (log: {path.relative_to(ROOT)})")
    return code


def build(preset: str, targets: list[str]) -> Count:
    """`wheel` is no preset, but the folder in which pip has compiled the product."""
    if preset != "wheel":
        logged(preset, ["cmake", "--preset", preset])
    # `-k 0`: what fails to compile is told all at once.
    command = ["cmake", "--build", f"build/{preset}", "-j", JOBS, "--target", *targets]
    logged(preset, [*command, "--", "-k", "0"])
    return Count(passed=1)


def targets_of(labels: list[str]) -> list[str]:
    """The programs of the C++ tests with these labels."""
    targets = [f"{name.replace('/', '_')}_tests" for name in labels if name in MODULES]
    if "wire" in labels:
        targets.append("protocol_vectors_json_test")
    if "c" in labels:
        targets += ["tests/c/all", "yeto"]
    return targets


def ctest(
    preset: str, labels: list[str], record: Path | None = None, full_search: bool = False
) -> Count:
    """Builds and runs the C++ tests with these labels, except those that the file `record` names.
    Adds those that pass to it."""
    if targets := targets_of(labels):
        build(preset, targets)
    report = LOGS / f"{preset}.xml"
    report.unlink(missing_ok=True)
    command = ["env", "YETO_FULL_SEARCH=1"] if full_search else []
    command += ["ctest", "--test-dir", f"build/{preset}", "--output-on-failure", "-j", CTEST_JOBS]
    command += ["--output-junit", str(report), "-L", f"^({'|'.join(labels)})$"]
    earlier = passed_tests.read(record) if record else set()
    if earlier:
        command += ["--exclude-from-file", str(record)]
    code = logged(preset, command, must=False)
    if not report.exists():
        raise StageError(f"ctest wrote no report (exit {code})")
    count = count_ctest(report)
    if record:
        # Two modules may have a test of the same name.
        ran = {case.attrib["name"] for case in ElementTree.parse(report).iter("testcase")}
        record.write_text("\n".join(sorted(earlier | (ran - set(count.failures)))))
    count.passed += len(earlier)
    return agree(count, code)


def pytest(name: str, markers: str, *arguments: str, record: Path | None = None) -> Count:
    """Runs the Python tests with these markers. `record` is as for `ctest`."""
    report = LOGS / f"{name}.xml"
    report.unlink(missing_ok=True)
    # That script adopts detached processes, such as controllers, so that their CPU time counts.
    command = [str(setup.PYTHON), "-P", "scripts/test_times.py"]
    command += [str(setup.PYTHON), "-m", "pytest", "-q", "--durations=25", "-m", markers]
    command += ["--disable-warnings"]  # Their summary would push failures out of the log's end.
    # A test that hangs fails with its stack, and the others still run.
    command += ["--timeout", "900" if markers == QUICK else "3600"]
    # A file stays with one worker, because its tests share servers and models.
    command += ["-n", PYTEST_WORKERS, "--dist", "loadfile", "--no-loadscope-reorder"]
    command += ["-p", "scripts.test_times", f"--file-times={TIMES / name}.tsv"]
    earlier = len(passed_tests.read(record)) if record else 0
    command += ["-p", "scripts.passed_tests", f"--passed={record}"] if record else []
    code = logged(name, [*command, *arguments, f"--junitxml={report}"], must=False)
    if not report.exists():
        raise StageError(f"pytest wrote no report (exit {code})")
    count = count_pytest(report)
    count.passed += earlier
    return agree(count, 0 if code == PYTEST_NO_TESTS else code)


def linter(name: str, script: str, *arguments: str) -> Count:
    """Runs a script that prints `lint: CHECK: ok` or `lint: CHECK: FAILED` for each check."""
    code = logged(name, [str(setup.PYTHON), f"scripts/{script}", *arguments], must=False)
    output = (LOGS / f"{name}.log").read_text(errors="replace")
    verdicts = re.findall(r"^lint: (.*): (ok|FAILED)$", output, re.MULTILINE)
    failures = [check for check, verdict in verdicts if verdict != "ok"]
    return agree(Count(len(verdicts) - len(failures), len(failures), failures=failures), code)


def stage_wheel() -> Count:
    """Installs the wheel, and adds the tests to its build folder, so that they link its objects."""
    logged("wheel", [sys.executable, "scripts/setup.py", "test", "--quiet", "--no-wait"])
    logged("wheel", ["cmake", "-DYETO_TESTS=ON", "-DYETO_BENCH=ON", "build/wheel"])
    return build("wheel", ["timer_learner"])


def simulated_bits(yeto: list[str], python: str, core: Path) -> dict[str, str]:
    """Digests of simulated runs, by an executable and by the yeto._core in a folder."""

    def answer(command: list[str]) -> dict[str, str]:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise StageError(f"exit {done.returncode}: {' '.join(command)}\n{done.stderr}")
        return dict(json.loads(done.stdout))

    search = answer([*yeto, "sim", "--seeds", "1..200", "-o", "json"])
    merges = answer([python, "tests/shared/merge_digests.py", str(core)])
    return {"yeto sim": search["tape_hash"], **merges}


def stage_aarch64(record: Path) -> Count:
    """Builds for 64-bit ARM, runs that under qemu, and compares its bits with the wheel's."""
    try:
        root = aarch64.prepare()
    except setup.SetupError as error:
        raise StageError(str(error)) from error
    os.environ["YETO_CROSS_ROOT"] = str(root)
    sync = [module for module in MODULES if module.startswith("sync/")]
    build("aarch64", ["yeto", "_core"])
    count = ctest("aarch64", [*NUMERIC_MODULES, *sync], record)
    built, tools = ROOT / "build" / "aarch64", root / "tools"
    (package,) = setup.VENV.glob("lib/python*/site-packages/yeto")
    here = simulated_bits([str(setup.VENV / "bin" / "yeto")], str(setup.PYTHON), package)
    there = simulated_bits(
        [str(tools / "qemu"), str(built / "apps/yeto/yeto")], str(tools / "python"),
        built / "python/src",
    )  # fmt: skip
    for name, digest in here.items():
        print(f"   {name:<32} {digest} here, {there[name]} on aarch64", flush=True)
    unequal = [f"other bits: {name}" for name in here if here[name] != there[name]]
    count.add(Count(len(here) - len(unequal), len(unequal), failures=unequal))
    return count


def fuzz_targets(folder: Path) -> list[str]:
    listing = subprocess.run(
        ["ninja", "-C", str(folder), "-t", "targets", "all"],
        env=environment(),
        capture_output=True,
        text=True,
        check=True,
    )
    return fuzz_names(listing.stdout)


def fuzz_names(listing: str) -> list[str]:
    """Fuzz targets among ninja's; paths and CMake's own helper targets are left out."""
    names = {line.split(":")[0] for line in listing.splitlines()}
    return sorted(name for name in names if re.fullmatch(r"(?!cmake_)\w+_fuzz", name))


def fuzz_inputs(log: str) -> int:
    """Inputs that libFuzzer says it ran, 0 if it did not come to say so."""
    found = re.findall(r"^stat::number_of_executed_units:\s*(\d+)", log, re.MULTILINE)
    return int(found[-1]) if found else 0


def run_fuzz(name: str, program: Path) -> int:
    """One turn of a target, on what earlier turns found and its kept corpus (fuzz/corpus/TARGET, if
    any). How many inputs it had; 0 if it failed."""
    corpus, kept = LOGS / f"corpus-{name}", ROOT / "fuzz" / "corpus" / name
    corpus.mkdir(parents=True, exist_ok=True)
    command = [str(program), f"-max_total_time={FUZZ_SECONDS}", "-rss_limit_mb=2048"]
    command += ["-len_control=0", "-print_final_stats=1", f"-artifact_prefix={LOGS}/{name}-"]
    code = logged(name, [*command, str(corpus), *[str(kept)] * kept.is_dir()], must=False)
    return 0 if code else fuzz_inputs((LOGS / f"{name}.log").read_text(errors="replace"))


def fuzz_until(least: int, names: list[str], turn: Callable[[str], int]) -> Count:
    """Gives all targets equal turns, until one fails or together they have had `least` inputs."""
    inputs, failures = dict.fromkeys(names, 0), list[str]()
    with ThreadPoolExecutor(max_workers=os.cpu_count()) as pool:
        while names and not failures and sum(inputs.values()) < least:
            for name, more in zip(names, pool.map(turn, names), strict=True):
                inputs[name] += more
                if not more:
                    failures.append(name)
    for name, count in (*inputs.items(), ("all together", sum(inputs.values()))):
        print(f"   {name:<24} {count:>10,} inputs{'  FAILED' * (name in failures)}", flush=True)
    return Count(len(names) - len(failures), len(failures), failures=failures)


def stage_fuzz(preset: str, least: int = 1) -> Count:
    folder = ROOT / "build" / preset
    logged(preset, ["cmake", "--preset", preset])
    names = fuzz_targets(folder)
    build(preset, names)
    programs = {name: next(p for p in folder.rglob(name) if p.is_file()) for name in names}
    before = sum(os.times()[2:4])  # The turns run on other threads, and beside no other stage.
    count = fuzz_until(least, names, lambda name: run_fuzz(name, programs[name]))
    LANE.cpu_seconds += sum(os.times()[2:4]) - before
    return count


def record_folder(suite: str, keep: bool, continues: bool) -> Path:
    """The folder for what has passed. It is emptied, unless `keep` is set, or the suite `continues`
    and the files are those of the commit at which the record began."""
    command = ["git", "status", "--porcelain=v2", "--branch"]
    status = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    clean = re.fullmatch(r"# branch.oid (\w+)\n(#.*\n)*", status)
    folder = ROOT / "build" / "passed" / suite
    stamp = folder / "commit"
    same_files = clean and stamp.exists() and stamp.read_text() == clean[1]
    if keep and stamp.exists():
        if not same_files:
            stamp.write_text("several")
    elif not (continues and same_files):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        stamp.write_text(clean[1] if clean else "none")
    return folder


@dataclass
class Suites:
    """The stages of each suite, after the stage `wheel`."""

    record: Path
    record_times: bool

    def python(self, name: str, markers: str, *arguments: str) -> Stage:
        if self.record_times:
            arguments += (f"--times={LOGS / name}.tsv",)
        run = partial(pytest, name, markers, *arguments, record=self.record / name)
        return Stage(name, run, ("wheel",))

    def cpp(self, name: str, preset: str, labels: list[str], full_search: bool = False) -> Stage:
        run = partial(ctest, preset, labels, self.record / name, full_search)
        return Stage(name, run, ("wheel",) if preset == "wheel" else ())

    def sanitizers(self, labels: list[str]) -> list[Stage]:
        parts = [
            ("asan", "dev", [one for one in labels if one not in SIMULATORS]),
            ("sim-asan", "asan", [one for one in labels if one in SIMULATORS]),
            ("tsan", "tsan", [one for one in labels if one in TSAN_MODULES]),
        ]
        return [self.cpp(name, preset, chosen) for name, preset, chosen in parts if chosen]

    def quick(self) -> list[Stage]:
        labels = [*MODULES, "c", "layering"]
        compile_tests = partial(build, "wheel", targets_of(labels))
        return [
            self.python("python", QUICK),
            Stage("cpp-build", compile_tests, ("wheel",), background=True),
            self.cpp("cpp", "wheel", labels),
            Stage("lint", partial(linter, "lint", "lint.py"), background=True),
        ]

    def check_all(self) -> list[Stage]:
        return [
            self.python("python-slow", "slow and not release"),
            # Python tests often wait, and this does not depend on timing.
            Stage("tidy", partial(linter, "tidy", "clang_tidy.py"), background=True),
            self.cpp("searches", "wheel", MODULES, full_search=True),
            *self.sanitizers([one for one in (*MODULES, "c") if one not in SIMULATORS]),
            Stage("fuzz", partial(stage_fuzz, "dev")),
        ]

    def check_release(self) -> list[Stage]:
        others = [f"--deselect={one}" for one in (*INSTALLS, LAB)]
        return [
            self.python("installs", "release", *INSTALLS),
            self.python("learning", "release", *others),
            self.python("cloud-lab", "release", LAB),
            Stage("aarch64", partial(stage_aarch64, self.record / "aarch64"), ("wheel",)),
            *self.sanitizers(SIMULATORS),
            Stage("includes", partial(build, "separate", ["all"])),
        ]

    def changed(self, base: str) -> list[Stage]:
        names = changed_tests.changed_files(base)
        if not names:
            raise SystemExit(f"test: no file differs from {base}; name another: --changed HEAD~1")
        selection = changed_tests.select(names)
        labels = sorted(selection.labels)
        print(f"Python tests: {' '.join(sorted(selection.python)) or 'none'}")
        print(f"C++ tests: {' '.join(labels) or 'none'}")
        stages = [
            Stage("lint", partial(linter, "lint", "lint.py")),
            self.cpp("cpp", "wheel", [*labels, "layering"], full_search=True),
        ]
        if selection.python:
            stages.append(self.python("python-diff", "not release", *sorted(selection.python)))
        if files := sorted(selection.cpp_files.intersection(clang_tidy.new_files())):
            stages.append(Stage("tidy", partial(linter, "tidy", "clang_tidy.py", *files)))
        return stages + self.sanitizers(labels)


def stages_of(arguments: argparse.Namespace) -> list[Stage]:
    suite = "changed" if arguments.changed else arguments.suite
    record = record_folder(suite, arguments.failed, continues=suite.startswith("check-"))
    suites = Suites(record, arguments.record_times)
    fixed = {
        "quick": suites.quick(),
        "check-all": suites.check_all(),
        "check-release": suites.check_release(),
    }
    stages = suites.changed(arguments.changed) if arguments.changed else fixed[suite]
    for stage in stages:
        stage.record = record / f"{stage.name}.json"
    wheel = Stage("wheel", stage_wheel)  # It has no record: the installed one may be outdated.
    if not arguments.stages:
        return [wheel, *stages]
    fuzz = Stage("fuzz-inputs", partial(stage_fuzz, "fuzz", FUZZ_INPUTS))
    known = {stage.name: stage for stage in chain([wheel], *fixed.values(), stages, [fuzz])}
    wanted = arguments.stages.split(",")
    if unknown := [name for name in wanted if name not in known]:
        raise SystemExit(f"test: no stage {', '.join(unknown)}; there are {', '.join(known)}")
    needed = [need for name in wanted for need in known[name].needs]
    return [replace(known[name], background=False) for name in dict.fromkeys(needed + wanted)]


def run_stage(stage: Stage, unbuilt: set[str]) -> None:
    if stage.record and stage.record.exists():
        count, stage.seconds, stage.cpu_seconds = json.loads(stage.record.read_text())
        stage.count = Count(**count)
        print(f"== {stage.name}: ok earlier; to repeat it, remove {stage.record.parent}")
        return
    begin, LANE.cpu_seconds = time.monotonic(), 0.0
    print(f"== {stage.name}", flush=True)
    blocked = [name for name in stage.needs if name in unbuilt]
    try:
        if blocked:
            raise StageError(f"not run: stage {blocked[0]} could not build what it needs")
        stage.count = stage.run()
        if stage.count.passed + stage.count.failed == 0:
            raise StageError("ran no test")
    except StageError as error:
        stage.count.failed += 1
        stage.note = str(error)
        unbuilt.add(stage.name)
    stage.seconds, stage.cpu_seconds = time.monotonic() - begin, LANE.cpu_seconds
    if stage.record and stage.good:
        stage.record.write_text(json.dumps([asdict(stage.count), stage.seconds, stage.cpu_seconds]))
    verdict = "ok" if stage.good else "FAILED"
    note = f" ({stage.note})" if stage.note else ""
    print(f"== {stage.name}: {verdict}: {stage.count} in {stage.seconds:.0f} s{note}", flush=True)


def run_stages(stages: list[Stage]) -> None:
    """One after the other, except that background stages run beside the stage before them."""
    unbuilt: set[str] = set()

    def in_background(stage: Stage) -> None:
        LANE.prefix = ("nice", "-n", "5")  # At 19 a build gets no CPU time beside the tests.
        run_stage(stage, unbuilt)

    waiting = list(stages)
    while waiting:
        first, beside = waiting.pop(0), []
        with ThreadPoolExecutor(max_workers=1) as pool:
            while waiting and waiting[0].background:
                beside.append(pool.submit(in_background, waiting.pop(0)))
            run_stage(first, unbuilt)
        for future in beside:
            future.result()


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Runs the checks and tests.", allow_abbrev=False)
    suite = parser.add_mutually_exclusive_group()
    for name, text in (
        ("check-all", "slow tests, long searches, sanitizers, clang-tidy and fuzzers"),
        (
            "check-release",
            "clean installations, long runs, the cloud lab and the ARM build",
        ),
    ):
        suite.add_argument(f"--{name}", dest="suite", action="store_const", const=name, help=text)
    suite.add_argument(
        "--changed",
        nargs="?",
        const="HEAD",
        metavar="BASE",
        help="the tests and checks for the files that differ from BASE (default: HEAD)",
    )
    parser.add_argument("--stages", help="only these, separated by commas")
    parser.add_argument(
        "--failed", action="store_true", help="only what did not pass in the suite's last run"
    )
    parser.add_argument("--record-times", action="store_true", help="update tests/times")
    parser.add_argument("--setup-seconds", type=float, default=0.0, help=argparse.SUPPRESS)
    parser.set_defaults(suite="quick")
    return parser.parse_args(words)


def main() -> int:
    arguments = parse_arguments(sys.argv[1:])
    setup_cpu = sum(os.times()[2:4])  # scripts/test has waited for the set-up in this process.
    stages = stages_of(arguments)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    begin = time.monotonic() - arguments.setup_seconds
    run_stages(stages)
    total = Count()
    for stage in stages:
        total.add(stage.count)
    row = "{:<12} {:>8.0f} {:>8.0f}  {}".format
    print(f"\n{'stage':<12} {'seconds':>8} {'CPU':>8}  result")
    print(row("setup", arguments.setup_seconds, setup_cpu, "ok"))
    for stage in stages:
        result = f"{'ok' if stage.good else 'FAILED'}: {stage.count}"
        beside = " (in the background)" if stage.background else ""
        print(row(stage.name, stage.seconds, stage.cpu_seconds, result + beside))
    all_cpu = setup_cpu + sum(stage.cpu_seconds for stage in stages)
    print(row("total", time.monotonic() - begin, all_cpu, "").rstrip())
    for stage in stages:
        for name in stage.count.skips:
            print(f"skipped: {stage.name}: {name}")
    for stage in stages:
        for name, reason in stage.count.reasons.items():
            print(f"{name}:\n{reason}")
    for stage in stages:  # Last, since a CI service may show only the end.
        for name in stage.count.failures:
            error = re.search(r"\| E +(.{1,200})", stage.count.reasons.get(name, ""))
            print(f"failed: {stage.name}: {name}" + (f": {error[1]}" if error else ""))
    print(total, flush=True)
    return 0 if all(stage.good for stage in stages) else 1


if __name__ == "__main__":
    sys.exit(main())
