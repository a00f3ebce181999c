# SPDX-License-Identifier: Apache-2.0
"""Runs every check and test, stage by stage, and counts over all runners.

    scripts/test [--stages lint,release,…] [--check-all] [--tidy-all]

Stages of `make test`: lint, release, install, python, e2e, dev.
Stages of `make check-all`: tsan, clang, fuzz, tidy. Of `make fuzz`: fuzz-inputs.
A stage that fails does not stop the later ones, except those that need what it builds. A stage that
runs no test has failed. The names of failed tests stand below the last table, and the last line is
`N passed, N failed`. Logs lie in build/test-logs/.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path

import lint
import setup
import tidy

ROOT = Path(__file__).resolve().parent.parent
LOGS = ROOT / "build" / "test-logs"
JOBS = str(max(2, os.cpu_count() or 2))
PYTEST_WORKERS = min(4, int(JOBS))  # each holds torch, and so do the learners that it starts
TAIL_LINES = 80
FUZZ_SECONDS = 30  # a turn of one target; `make check-all` gives each one turn
FUZZ_INPUTS = 10_000_000  # all targets together, by `make fuzz`
# Those whose tests have threads.
TSAN_ROOMS = "base net sync/server sync/link sync/boundary fleet/relay fleet/control".split()


@dataclass
class Count:
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    failures: list[str] = field(default_factory=list)  # names, as far as their runner tells them

    def add(self, other: Count) -> None:
        self.passed += other.passed
        self.failed += other.failed
        self.skipped += other.skipped
        self.failures += other.failures

    def fail(self, case: ElementTree.Element) -> None:
        self.failed += 1
        file, name = case.get("classname", ""), case.get("name", "?")
        self.failures.append(name if file in ("", name) else f"{file}.{name}")

    def __str__(self) -> str:
        text = f"{self.passed} passed, {self.failed} failed"
        return f"{text}, {self.skipped} skipped" if self.skipped else text


@dataclass
class Stage:
    """One row of the final table."""

    name: str
    run: Callable[[], Count]
    needs: tuple[str, ...] = ()
    count: Count = field(default_factory=Count)
    seconds: float = 0.0
    note: str = ""

    @property
    def good(self) -> bool:
        return self.count.failed == 0 and self.count.passed > 0


class StageError(Exception):
    """The stage could not run its tests; the text says why."""


def environment() -> dict[str, str]:
    env = setup.build_environment()
    env.setdefault("UBSAN_OPTIONS", "print_stacktrace=1:halt_on_error=1")
    env.setdefault("TSAN_OPTIONS", "halt_on_error=1:second_deadlock_stack=1")
    env["YETO_BIN"] = str(setup.VENV / "bin" / "yeto")
    env["YETO_PYTHON"] = str(setup.PYTHON)
    env["PYTHONDONTWRITEBYTECODE"] = "1"
    return env


def logged(log: str, command: list[str], must: bool = True, cwd: Path = ROOT) -> int:
    """Runs a command into build/test-logs/LOG. On failure shows the end of the log."""
    path = LOGS / f"{log}.log"
    with open(path, "ab") as file:
        file.write(f"$ {' '.join(command)}\n".encode())
        file.flush()
        code = subprocess.run(
            command,
            cwd=cwd,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            check=False,
        ).returncode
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
        status = case.get("status")
        if status == "run":
            count.passed += 1
        elif status == "disabled":
            count.skipped += 1
        else:
            count.fail(case)
    return count


def count_pytest(path: Path) -> Count:
    count = Count()
    for case in ElementTree.parse(path).getroot().iter("testcase"):
        children = {child.tag for child in case}
        if children & {"failure", "error"}:
            count.fail(case)
        elif "skipped" in children:
            count.skipped += 1
        else:
            count.passed += 1
    return count


def configure_and_build(preset: str, rooms: list[str], niceness: int = 0) -> Path:
    """Builds the rooms with what they need; everything if none is named."""
    folder = ROOT / "build" / preset
    logged(preset, ["cmake", "--preset", preset])
    targets = [f"src/yeto/{room}/all" for room in rooms] or ["all"]
    # `-k 0`: what fails to compile is told all at once.
    build = ["cmake", "--build", str(folder), "-j", JOBS, "--target", *targets, "--", "-k", "0"]
    logged(preset, ["nice", "-n", str(niceness), *build])
    return folder


def ctest(preset: str, rooms: list[str] | None = None) -> Count:
    """Builds and runs the C++ tests: all, or those of some rooms (a test's label is its room)."""
    rooms = rooms or []
    folder = configure_and_build(preset, rooms)
    report = LOGS / f"{preset}.xml"
    report.unlink(missing_ok=True)
    command = ["ctest", "--test-dir", str(folder), "--output-on-failure", "-j", JOBS]
    chosen = ["-L", f"^({'|'.join(rooms)})$"] if rooms else []
    code = logged(preset, [*command, "--output-junit", str(report), *chosen], must=False)
    if not report.exists():
        raise StageError(f"ctest wrote no report (exit {code})")
    return agree(count_ctest(report), code)


def pytest(name: str, folders: list[str]) -> Count:
    present = [folder for folder in folders if (ROOT / folder).is_dir()]
    report = LOGS / f"{name}.xml"
    report.unlink(missing_ok=True)
    command = [str(setup.PYTHON), "-m", "pytest", "-q", "--durations=10", *present]
    # A file stays with one worker, because its tests share servers and models.
    command += ["-n", str(PYTEST_WORKERS), "--dist", "loadfile"]
    code = logged(name, [*command, f"--junitxml={report}"], must=False)
    if not report.exists():
        raise StageError(f"pytest wrote no report (exit {code})")
    return agree(count_pytest(report), code)


def agree(count: Count, code: int) -> Count:
    """A runner that failed although every counted test passed has failed once more."""
    if code != 0 and count.failed == 0:
        count.failed += 1
    return count


def stage_lint() -> Count:
    passed, failed = lint.check_all()
    return Count(passed, failed)


def stage_install() -> Count:
    logged("install", [sys.executable, str(ROOT / "scripts" / "setup.py"), "test"])
    return pytest("install", ["tests/install"])


def stage_tsan() -> Count:
    return ctest("tsan", TSAN_ROOMS)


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
    logged("fuzz", ["cmake", "--build", str(folder), "-j", JOBS, "--target", *names, "--", "-k0"])
    programs = {name: next(p for p in folder.rglob(name) if p.is_file()) for name in names}
    return fuzz_until(least, names, lambda name: run_fuzz(name, programs[name]))


def git(*words: str) -> list[str]:
    """The lines that git prints; none if it fails."""
    done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False)
    return done.stdout.splitlines() if done.returncode == 0 else []


def changed_sources(build: Path, everything: bool) -> list[str]:
    """What `build` compiles; without `everything` what differs from origin/main, or else what
    has changed in and since the last commit with C++ in it."""
    commands = json.loads((build / "compile_commands.json").read_text())
    compiled = {os.path.relpath(entry["file"], ROOT) for entry in commands}
    sources = [name for name in tidy.tracked(ROOT) if name in compiled and name.endswith(".cc")]
    if everything:
        return sources
    last = git("log", "-1", "--format=%H", "--", *sources)
    for base in ("origin/main", *(f"{commit}~1" for commit in last)):
        if changed := set(git("diff", "--name-only", base)) & set(sources):
            return sorted(changed)
    return sources


def stage_tidy(everything: bool) -> Count:
    program = next((p for p in ("clang-tidy-19", "clang-tidy-20", "clang-tidy") if which(p)), None)
    if program is None:
        raise StageError("clang-tidy was not found; scripts/setup check-all installs it as root")
    logged("tidy", ["cmake", "--preset", "clang"])
    build = ROOT / "build" / "clang"
    headers = [f"yeto_headers_{kind}" for kind in ("rooms", "programs", "tests")]  # precompiled
    logged("tidy", ["cmake", "--build", str(build), "--target", "yeto_commit", *headers])
    names, command = changed_sources(build, everything), [program, "--quiet", "-p", str(build)]
    with ThreadPoolExecutor(max_workers=os.cpu_count()) as pool:
        codes = pool.map(lambda name: logged("tidy", [*command, name], must=False), names)
        failures = [name for name, code in zip(names, codes, strict=True) if code]
    return Count(len(names) - len(failures), len(failures), failures=failures)


def which(program: str) -> bool:
    return shutil.which(program) is not None


def stages_of(arguments: argparse.Namespace) -> list[Stage]:
    normal = [
        Stage("lint", stage_lint),
        Stage("release", lambda: ctest("release")),
        Stage("install", stage_install),
        Stage("python", lambda: pytest("python", ["python/tests", "tests/house"]), ("install",)),
        Stage("e2e", lambda: pytest("e2e", ["tests/compat", "tests/e2e"]), ("install",)),
        Stage("dev", lambda: ctest("dev")),
    ]
    deep = [
        Stage("tsan", stage_tsan),
        Stage("clang", lambda: ctest("clang")),
        Stage("fuzz", stage_fuzz),
        Stage("tidy", lambda: stage_tidy(arguments.tidy_all)),
    ]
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
    verdict = "ok" if stage.good else "FAILED"
    note = f" ({stage.note})" if stage.note else ""
    print(f"== {stage.name}: {verdict}: {stage.count} in {stage.seconds:.0f} s{note}", flush=True)


def run_stages(stages: list[Stage]) -> None:
    """One after the other. Python's tests often wait: dev is compiled meanwhile."""
    unbuilt, ahead = set[str](), []
    with ThreadPoolExecutor(max_workers=1) as pool:
        for index, stage in enumerate(stages):
            if stage.name == "python" and any(later.name == "dev" for later in stages[index:]):
                ahead.append(pool.submit(configure_and_build, "dev", [], niceness=19))
            if stage.name == "dev":
                wait(ahead)  # what failed there fails again, and is counted then
            run_stage(stage, unbuilt)


def main() -> int:
    parser = argparse.ArgumentParser(description="Runs every check and test.")
    parser.add_argument("--stages", help="only these, separated by commas")
    parser.add_argument("--check-all", action="store_true", help="tsan, clang, fuzz, tidy")
    parser.add_argument("--tidy-all", action="store_true", help="clang-tidy on every file")
    parser.add_argument("--setup-seconds", type=float, default=0.0, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    stages = stages_of(arguments)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    run_stages(stages)
    total = Count()
    for stage in stages:
        total.add(stage.count)
    print(f"\n{'stage':<10} {'seconds':>8}  result")
    print(f"{'setup':<10} {arguments.setup_seconds:>8.0f}  ok")
    for stage in stages:
        mark = "ok" if stage.good else "FAILED"
        print(f"{stage.name:<10} {stage.seconds:>8.0f}  {mark}: {stage.count}")
    for stage in stages:
        for name in stage.count.failures:
            print(f"failed: {stage.name}: {name}")
    print(total, flush=True)
    return 0 if all(stage.good for stage in stages) else 1


if __name__ == "__main__":
    sys.exit(main())
