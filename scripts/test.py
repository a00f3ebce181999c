# SPDX-License-Identifier: Apache-2.0
"""Runs every check and test, stage by stage, and counts over all runners.

    scripts/test [--stages lint,cpp,…] [--check-all]

Stages of `make test`: wheel, release, python, cpp-build, lint, cpp, tidy.
Stages of `make check-all`: wheel, python-slow, cloud-lab, sim-asan, includes, sim-seeds,
release-all, tsan, fuzz, aarch64.
Stage of `make fuzz`: fuzz-inputs.
A stage that fails does not stop the later ones, except those that need what it builds. A stage that
runs no test has failed. Below the table of times are the skipped tests, and the failed ones with
their assertions. The last line is `N passed, N failed`. Logs are in build/test-logs/.

At a commit without changes, --check-all continues where it stopped: build/passed/COMMIT has the
stages and Python tests that have passed.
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
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path

import aarch64
import passed_tests

import setup

ROOT = Path(__file__).resolve().parent.parent
LOGS = ROOT / "build" / "test-logs"
JOBS = str(max(2, os.cpu_count() or 2))
# Tests often wait, so more of them run than there are cores. Each pytest worker holds torch.
CTEST_JOBS = str(int(JOBS) * 3 // 2)
PYTEST_WORKERS = "4"
PYTEST_NO_TESTS = 5  # Its exit code.
# The cloud lab is a stage, because its machines would leave other tests too little CPU time.
LAB = "tests/cloud_lab"
PROGRESS_SECONDS = 60
TAIL_LINES = 80
REASON_LINES = 40  # of each failed test
FUZZ_SECONDS = 10  # a turn of one target; `make check-all` gives each one turn
FUZZ_INPUTS = 10_000_000  # all targets together, by `make fuzz`
# Their results must have the same bits with the wheel's compiler and optimisation.
NUMERIC_MODULES = ["tensor", "codec", "merge"]
# Their tests simulate hours of a run, which takes minutes without optimisation.
SIMULATORS = ["sync/sim", "rl/sim", "fleet/sim"]
# Those whose tests have threads.
TSAN_MODULES = "base net sync/server sync/link sync/boundary fleet/relay fleet/control".split()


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
        self.skipped += 1
        self.skips.append(f"{name_of(case)} ({reason})")

    def __str__(self) -> str:
        text = f"{self.passed} passed, {self.failed} failed"
        return f"{text}, {self.skipped} skipped" if self.skipped else text


@dataclass
class Stage:
    """One row of the final table."""

    name: str
    run: Callable[[], Count]
    needs: tuple[str, ...] = ()
    background: bool = False  # runs beside the stage before it, at a lower priority
    count: Count = field(default_factory=Count)
    seconds: float = 0.0
    note: str = ""
    record: Path | None = None  # It is written when the stage passes, which then is not run again.

    @property
    def good(self) -> bool:
        return self.count.failed == 0 and self.count.passed > 0


class StageError(Exception):
    """The stage could not run its tests; the text says why."""


class Lane(threading.local):
    """What the commands of this thread's stages are started with."""

    prefix: tuple[str, ...] = ()


LANE = Lane()


def environment() -> dict[str, str]:
    env = setup.build_environment()
    env.setdefault("UBSAN_OPTIONS", "print_stacktrace=1:halt_on_error=1")
    env.setdefault("TSAN_OPTIONS", "halt_on_error=1:second_deadlock_stack=1")
    env["YETO_BIN"] = str(setup.VENV / "bin" / "yeto")
    env["YETO_PYTHON"] = str(setup.PYTHON)
    env["TIMER_LEARNER_BIN"] = str(ROOT / "build" / "release" / "bench" / "timer_learner")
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
            while process.poll() is None:
                try:
                    process.wait(PROGRESS_SECONDS)
                except subprocess.TimeoutExpired:
                    output = path.read_text(errors="replace").rpartition("\n$ ")[2]
                    print(f"   {log}: {setup.progress_of(output)}", flush=True)
    code = process.returncode
    if code != 0:
        lines = path.read_text(errors="replace").splitlines()[-TAIL_LINES:]
        print("\n".join(f"  | {line}" for line in lines), flush=True)
        if must:
            raise StageError(f"exit {code}: {' '.join(command)} (log: {path.relative_to(ROOT)})")
    return code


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


def build(preset: str, targets: list[str]) -> Count:
    logged(preset, ["cmake", "--preset", preset])
    # `-k 0`: what fails to compile is told all at once.
    command = ["cmake", "--build", f"build/{preset}", "-j", JOBS, "--target", *targets]
    logged(preset, [*command, "--", "-k", "0"])
    return Count(passed=1)


def targets_of(modules: list[str]) -> list[str]:
    return [f"src/yeto/{module}/all" for module in modules]


def ctest(preset: str, labels: list[str], targets: list[str], *options: str) -> Count:
    """Builds the targets and runs the C++ tests with these labels (module names), or all."""
    build(preset, targets)
    report = LOGS / f"{preset}.xml"
    report.unlink(missing_ok=True)
    command = ["ctest", "--test-dir", f"build/{preset}", "--output-on-failure", "-j", CTEST_JOBS]
    chosen = ["-L", f"^({'|'.join(labels)})$"] if labels else []
    code = logged(preset, [*command, "--output-junit", str(report), *chosen, *options], must=False)
    if not report.exists():
        raise StageError(f"ctest wrote no report (exit {code})")
    return agree(count_ctest(report), code)


def pytest(name: str, markers: str, *selection: str, record: Path | None = None) -> Count:
    report = LOGS / f"{name}.xml"
    report.unlink(missing_ok=True)
    command = [str(setup.PYTHON), "-m", "pytest", "-q", "--durations=25", "-m", markers]
    command += ["--disable-warnings"]  # Their summary would push failures out of the log's end.
    # A test that hangs fails with its stack, and the others still run.
    command += ["--timeout", "3600" if markers == "slow" else "1800"]
    # A file stays with one worker, because its tests share servers and models.
    command += ["-n", PYTEST_WORKERS, "--dist", "loadfile", "--no-loadscope-reorder"]
    earlier = len(passed_tests.read(record / name)) if record else 0
    command += ["-p", "scripts.passed_tests", f"--passed={record / name}"] if record else []
    code = logged(name, [*command, *selection, f"--junitxml={report}"], must=False)
    if not report.exists():
        raise StageError(f"pytest wrote no report (exit {code})")
    count = count_pytest(report)
    count.passed += earlier
    return agree(count, 0 if code == PYTEST_NO_TESTS else code)


def agree(count: Count, code: int) -> Count:
    """A runner that failed although every counted test passed has failed once more."""
    if code != 0 and count.failed == 0:
        count.failed += 1
    return count


def linter(name: str, script: str) -> Count:
    """Runs a script that prints `lint: CHECK: ok` or `lint: CHECK: FAILED` for each check."""
    code = logged(name, [str(setup.PYTHON), f"scripts/{script}"], must=False)
    output = (LOGS / f"{name}.log").read_text(errors="replace")
    verdicts = re.findall(r"^lint: (.*): (ok|FAILED)$", output, re.MULTILINE)
    failures = [check for check, verdict in verdicts if verdict != "ok"]
    return agree(Count(len(verdicts) - len(failures), len(failures), failures=failures), code)


def stage_wheel() -> Count:
    logged("wheel", [sys.executable, "scripts/setup.py", "test", "--quiet"])
    return Count(passed=1)


def stage_release() -> Count:
    """What only an optimised build without sanitizers shows. It reuses the wheel's objects."""
    modules = [*NUMERIC_MODULES, *SIMULATORS]
    targets = [*targets_of(modules), "yeto_c", "timer_learner"]
    # The searches over 10,000 seeds belong to `make check-all`; other tests run short ones.
    return ctest(
        "release", [*modules, "install"], targets, "-E", r"^(sim\.seeds|BufferSim\.ManySeeds)$"
    )


def simulators(preset: str) -> Count:
    return ctest(preset, SIMULATORS, targets_of(SIMULATORS))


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


def stage_aarch64() -> Count:
    """Builds for 64-bit ARM, runs that under qemu, and compares its bits with the wheel's."""
    try:
        root = aarch64.prepare()
    except setup.SetupError as error:
        raise StageError(str(error)) from error
    os.environ["YETO_CROSS_ROOT"] = str(root)
    sync = sorted((ROOT / "src" / "yeto" / "sync").glob("*/CMakeLists.txt"))
    modules = [*NUMERIC_MODULES, *(f"sync/{path.parent.name}" for path in sync)]
    tests = [f"{module.replace('/', '_')}_tests" for module in modules]
    count = ctest("aarch64", modules, ["yeto", "_core", *tests])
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


def stage_fuzz(least: int = 1) -> Count:
    folder = ROOT / "build" / "fuzz"
    logged("fuzz", ["cmake", "--preset", "fuzz"])
    names = fuzz_targets(folder)
    build("fuzz", names)
    programs = {name: next(p for p in folder.rglob(name) if p.is_file()) for name in names}
    return fuzz_until(least, names, lambda name: run_fuzz(name, programs[name]))


def record_folder() -> Path | None:
    """For what has passed at this commit. None if the files differ from it."""
    command = ["git", "status", "--porcelain=v2", "--branch"]
    status = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    if not (clean := re.fullmatch(r"# branch.oid (\w+)\n(#.*\n)*", status)):
        return None
    folder = ROOT / "build" / "passed" / clean[1]
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def stages_of(arguments: argparse.Namespace) -> list[Stage]:
    record = record_folder() if arguments.check_all else None
    wheel = Stage("wheel", stage_wheel)
    normal = [
        wheel,
        Stage("release", stage_release),
        Stage("python", lambda: pytest("python", "not slow"), ("wheel",)),
        Stage("cpp-build", lambda: build("dev", ["all"]), background=True),
        Stage("lint", lambda: linter("lint", "lint.py"), background=True),
        Stage("cpp", lambda: ctest("dev", [], ["all"], "-LE", "/sim$"), ("cpp-build",)),
        Stage("tidy", lambda: linter("tidy", "clang_tidy.py"), background=True),
    ]
    deep = [
        wheel,
        Stage(
            "python-slow",
            lambda: pytest("python-slow", "slow", f"--deselect={LAB}", record=record),
            ("wheel",),
        ),
        Stage("cloud-lab", lambda: pytest("cloud-lab", "slow", LAB, record=record), ("wheel",)),
        # The lab often waits, and these three do not depend on timing.
        Stage("sim-asan", lambda: simulators("asan"), background=True),
        Stage("includes", lambda: build("separate", ["all"]), background=True),
        Stage("sim-seeds", lambda: simulators("release"), background=True),
        Stage("release-all", lambda: ctest("release", [], ["all"], "-LE", "/sim$")),
        Stage("tsan", lambda: ctest("tsan", TSAN_MODULES, targets_of(TSAN_MODULES))),
        Stage("fuzz", stage_fuzz),
        Stage("aarch64", stage_aarch64, ("wheel",)),
    ]
    for stage in deep[1:]:  # The installed wheel may be another commit's by now.
        stage.record = record / f"{stage.name}.json" if record else None
    if not arguments.stages:
        return deep if arguments.check_all else normal
    wanted = arguments.stages.split(",")
    alone = [Stage("fuzz-inputs", lambda: stage_fuzz(FUZZ_INPUTS))]
    known = {stage.name: stage for stage in normal + deep + alone}
    unknown = [name for name in wanted if name not in known]
    if unknown:
        raise SystemExit(f"test: no stage {', '.join(unknown)}; there are {', '.join(known)}")
    return [known[name] for name in wanted]


def run_stage(stage: Stage, unbuilt: set[str]) -> None:
    if stage.record and stage.record.exists():
        count, stage.seconds = json.loads(stage.record.read_text())
        stage.count = Count(**count)
        print(f"== {stage.name}: ok earlier; to repeat it, remove {stage.record.parent}")
        return
    begin = time.monotonic()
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
    stage.seconds = time.monotonic() - begin
    if stage.record and stage.good:
        stage.record.write_text(json.dumps([asdict(stage.count), stage.seconds]))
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


def main() -> int:
    parser = argparse.ArgumentParser(description="Runs every check and test.")
    parser.add_argument("--stages", help="only these, separated by commas")
    parser.add_argument("--check-all", action="store_true", help="the stages that take long")
    parser.add_argument("--setup-seconds", type=float, default=0.0, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    stages = stages_of(arguments)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    begin = time.monotonic() - arguments.setup_seconds
    run_stages(stages)
    total = Count()
    for stage in stages:
        total.add(stage.count)
    print(f"\n{'stage':<12} {'seconds':>8}  result")
    print(f"{'setup':<12} {arguments.setup_seconds:>8.0f}  ok")
    for stage in stages:
        mark = "ok" if stage.good else "FAILED"
        beside = " (in the background)" if stage.background else ""
        print(f"{stage.name:<12} {stage.seconds:>8.0f}  {mark}: {stage.count}{beside}")
    print(f"{'total':<12} {time.monotonic() - begin:>8.0f}")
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
