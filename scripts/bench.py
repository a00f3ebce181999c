# SPDX-License-Identifier: Apache-2.0
"""Builds the benchmarks, runs them one after the other, and shows their figures.

    make bench [BENCH=name]
    scripts/bench [name …] [--update] [--gate] [-- arguments of the one benchmark]
    scripts/bench --enter FILE [--commit COMMIT]

A benchmark is a target bench_NAME, or a Python package bench/NAME (run as `python -m bench.NAME`).
The targets are the short set, which runs when no name is given; the packages take longer and run
only by name. A benchmark prints one JSON object per figure on stdout: {"figure", "value", "unit",
"goal", "aim", "pass", "n", "spread"}, and "limit" where less is better; other lines are for people.
A figure that was not measured on the CPU also has "hardware".
Command and commit are added here, and the lines go to bench/out/NAME.jsonl.
--update writes the rows of what was measured into bench/README.md. Exits with 1 if a benchmark
fails; with --gate also if a figure misses its goal or limit. --enter runs nothing, and writes the
rows of figures that a benchmark has printed on another machine.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import threading
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import setup

ROOT = Path(__file__).resolve().parent.parent
BUILD = ROOT / "build" / "release"
FOLDER = ROOT / "bench"
OUT = FOLDER / "out"
README = FOLDER / "README.md"
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
FIELDS = ("figure", "value", "unit", "goal", "aim", "pass", "n", "spread")
COLUMNS = ("figure", "value", "unit", "limit", "goal", "aim", "spread", "n", "met")
# Checks and variants that guide no decision. The README lists one only if it misses its goal.
UNLISTED = (
    "backends/*_dp", "backends/*_pp", "backends/*_tp", "backends/mlx_tokens_per_s",
    "dashboard/export", "dashboard/full_read", "dashboard/update", "diffusion/first_step*",
    "diffusion/*_next_run", "diffusion/loss_difference_sd15", "diffusion/speed_cached_sd15",
    "gpu_trace/backend_calls", "gpu_trace/group_tokens", "gpu_trace/sft_traffic_*",
    "merge/*", "merge_model/*_135m", "merge_model/copy_*",
    "rl/decoupled_24_rounds", "rl/delta_*", "rl/elastic_control_*", "rl/elastic_3_min_moves",
    "rl/elastic_long_then_short", "rl/elastic_short_tail", "rl/release_latency_delta",
    "rl/release_pause", "sft/boundary_p50", "sft/held_out_loss", "sft/nf4_bytes", "sft/preview",
    "storm/back*", "storm/detect_*", "storm/false_deaths*", "storm/final_digests*",
    "storm/ledger_*", "storm/participation*", "storm/rejoin*", "storm/resume*", "storm/syncer_*",
    "storm/tokens_trained*",
    "syncer/dead_seen_*", "syncer/memory_f24_bf16_m8", "syncer/q4_bytes", "syncer/stalled_reader",
    "syncer/wan_busy_one_link",
)  # fmt: skip
SECONDS_MAX = 600
PACKAGE_SECONDS_MAX = 24 * 3600
# Programs that the packages run beside Python.
HELPERS = ("yeto", "timer_learner")


class BenchError(Exception):
    """A benchmark cannot be built or run; the text says why."""


@dataclass(frozen=True)
class Benchmark:
    name: str
    command: list[str]
    seconds_max: int
    environment: dict[str, str]


def run_tool(*command: str) -> str:
    done = subprocess.run(
        command,
        cwd=ROOT,
        env=setup.build_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise BenchError(f"{' '.join(command)} failed\n{done.stdout[-4000:]}")
    return done.stdout


def targets_of(listing: str) -> list[str]:
    """Benchmark names in ninja's list of targets (`bench_merge: phony`)."""
    names = (line.split(":")[0] for line in listing.splitlines())
    return sorted({name.removeprefix("bench_") for name in names if name.startswith("bench_")})


def packages_of(folder: Path) -> list[str]:
    return sorted(path.parent.name for path in folder.glob("*/__main__.py"))


def configure() -> list[str]:
    """Names of the benchmarks that are targets."""
    run_tool("cmake", "--preset", "release", "-DYETO_BENCH=ON")
    have = targets_of(run_tool("ninja", "-C", str(BUILD), "-t", "targets", "all"))
    if not have:
        raise BenchError("this build has no benchmark")
    return have


def compile_targets(names: list[str]) -> dict[str, Path]:
    """Builds targets that are programs; returns name → executable."""
    run_tool("cmake", "--build", str(BUILD), "--target", *names)
    found = {}
    for name in names:
        paths = [path for path in BUILD.rglob(name) if path.is_file()]
        if len(paths) != 1:
            raise BenchError(f"target {name} made {len(paths)} programs of that name")
        found[name] = paths[0]
    return found


def helper_environment(programs: dict[str, Path]) -> dict[str, str]:
    """NAME_BIN for each helper, and YETO_PYTHON: where the packages find their programs."""
    native = {f"{name.upper()}_BIN": str(path) for name, path in programs.items()}
    # The Hub's client cannot connect with a timeout of weeks, which people set to mean no limit.
    return native | {"YETO_PYTHON": sys.executable, "HF_HUB_ETAG_TIMEOUT": "1800"}


def prepare_helpers() -> dict[str, Path]:
    configure()
    return compile_targets(list(HELPERS))


def build(names: list[str], arguments: list[str]) -> list[Benchmark]:
    """Builds the named benchmarks, or the short set."""
    have, packages = configure(), packages_of(FOLDER)
    unknown = [name for name in names if name not in have + packages]
    if unknown:
        known = ", ".join(have + packages)
        raise BenchError(f"no benchmark {', '.join(unknown)}; there are {known}")
    wanted = names or have
    programs = [f"bench_{name}" for name in wanted if name in have]
    paths = compile_targets(programs) if programs else {}
    helpers = {}
    if set(wanted) & set(packages):
        # Packages import yeto from .venv and run programs of the build.
        setup.set_up("test", True, setup.Reporter(quiet=True))
        if "gpu" in wanted and shutil.which("nvidia-smi"):
            setup.set_up("gpu", True, setup.Reporter(quiet=True))
        helpers = helper_environment(prepare_helpers())
    made = []
    for name in wanted:
        if name in have:
            command = [str(paths[f"bench_{name}"]), *arguments]
            made.append(Benchmark(name, command, SECONDS_MAX, {}))
        else:
            command = [str(setup.PYTHON), "-m", f"bench.{name}", *arguments]
            made.append(Benchmark(name, command, PACKAGE_SECONDS_MAX, helpers))
    return made


def commit() -> str:
    def git(*arguments: str) -> str:
        done = subprocess.run(
            ["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False
        )
        return done.stdout.strip()

    changed = "+changed" if git("status", "--porcelain", "--untracked-files=no") else ""
    return (git("rev-parse", "--short", "HEAD") or "unknown") + changed


def figure_of(line: str) -> dict[str, Any] | None:
    """The figure of a line of output, or nothing for a line meant for people."""
    if not line.startswith("{"):
        return None
    try:
        figure = json.loads(line)
    except ValueError as error:
        raise BenchError(f"not a JSON object: {line[:200]}") from error
    missing = [field for field in FIELDS if field not in figure]
    if missing:
        raise BenchError(f"figure {figure.get('figure')} lacks {', '.join(missing)}")
    return figure


def lines_of(benchmark: Benchmark) -> list[str]:
    """Runs it; lines for people are shown as they come, the others are returned."""
    expired = threading.Event()
    kept = []
    with subprocess.Popen(
        benchmark.command, cwd=ROOT, env={**os.environ, **benchmark.environment},
        stdout=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None

        def expire() -> None:
            expired.set()
            process.kill()

        timer = threading.Timer(benchmark.seconds_max, expire)
        timer.start()
        try:
            for line in process.stdout:
                if line.startswith("{"):
                    kept.append(line.rstrip("\n"))
                else:
                    print(f"  {line}", end="", flush=True)
            process.wait()
        finally:
            timer.cancel()
            process.kill()
    if expired.is_set():
        raise BenchError(f"bench {benchmark.name} took more than {benchmark.seconds_max} s")
    if process.returncode != 0:
        raise BenchError(f"bench {benchmark.name} ended with {process.returncode}")
    return kept


def command_text(benchmark: Benchmark, arguments: list[str]) -> str:
    if not arguments:
        return f"make bench BENCH={benchmark.name}"
    return f"scripts/bench {benchmark.name} -- {shlex.join(arguments)}"


def run_one(benchmark: Benchmark, head: str, command: str) -> list[dict[str, Any]]:
    print(f"bench: {benchmark.name}", flush=True)
    figures = []
    for line in lines_of(benchmark):
        figure = figure_of(line)
        if figure is not None:
            figures.append(figure | {"command": command, "commit": head})
    if not figures:
        raise BenchError(f"bench {benchmark.name} printed no figure")
    OUT.mkdir(parents=True, exist_ok=True)
    text = "".join(json.dumps(figure) + "\n" for figure in figures)
    (OUT / f"{benchmark.name}.jsonl").write_text(text)
    print(text, end="", flush=True)
    return figures


def shown(value: float | int | None) -> str:
    return "–" if value is None else f"{value:.3g}" if isinstance(value, float) else str(value)


def verdict(figure: dict[str, Any]) -> str:
    return {True: "yes", False: "NO", None: "–"}[figure["pass"]]


def cells(figure: dict[str, Any]) -> list[str]:
    numbers = {name: shown(figure.get(name)) for name in COLUMNS[1:-1] if name != "unit"}
    if figure["n"] == 1:
        numbers["spread"] = shown(None)
    return [
        str(figure["figure"]), numbers["value"], str(figure["unit"]), numbers["limit"],
        numbers["goal"], numbers["aim"], numbers["spread"], numbers["n"], verdict(figure),
    ]  # fmt: skip


def table(figures: list[dict[str, Any]]) -> str:
    rows = [list(COLUMNS), *(cells(figure) for figure in figures)]
    widths = [max(len(row[column]) for row in rows) for column in range(len(COLUMNS))]
    lines = ["  ".join(f"{cell:<{w}}" for cell, w in zip(row, widths, strict=True)) for row in rows]
    return "\n".join(line.rstrip() for line in lines)


def row_name(row: str) -> str | None:
    """`merge/mean_m8` of a row of the table in README.md; nothing for its head."""
    return row.split("`")[1] if row.startswith("| `") else None


def is_listed(name: str, row: str) -> bool:
    return "| NO |" in row or not any(fnmatchcase(name, pattern) for pattern in UNLISTED)


def processor() -> str:
    """Its model, since ratios differ between models. Its architecture if that is unknown."""
    info = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.+)", info.read_text() if info.exists() else "")
    return re.sub(r"\((R|TM)\)| Processor| CPU| @", "", model[1]) if model else platform.machine()


def markdown(figures: list[dict[str, Any]], before: str, partial: bool = False) -> str:
    """The table with these figures; rows of other benchmarks stay as they are in `before`. After a
    `partial` run, so do the rows of figures that it did not measure."""
    measured = set() if partial else {figure["figure"].split("/")[0] for figure in figures}
    rows = {}
    for row in before.splitlines():
        name = row_name(row)
        if name is not None and name.split("/")[0] not in measured:
            rows[name] = row
    machine = f"{os.cpu_count()} × {processor()}"
    for figure in figures:
        name, *rest = cells(figure)
        hardware = figure.get("hardware", machine)
        rows[name] = f"| `{name}` | {' | '.join(rest)} | {figure['commit']} | {hardware} |"
    head = [
        f"| {' | '.join(COLUMNS)} | commit | hardware |",
        "|---|---:|---|" + "---:|" * 5 + "---|" * 3,
    ]
    return "\n".join(head + [rows[name] for name in sorted(rows) if is_listed(name, rows[name])])


def split_readme(text: str) -> tuple[str, str, str]:
    before, _, rest = text.partition(BEGIN)
    inside, found, after = rest.partition(END)
    if not found:
        raise BenchError(f"{README.name} lacks the marks {BEGIN} and {END}")
    return before, inside, after


def updated_readme(text: str, figures: list[dict[str, Any]], partial: bool = False) -> str:
    before, inside, after = split_readme(text)
    return f"{before}{BEGIN}\n{markdown(figures, inside, partial)}\n{END}{after}"


def enter(path: Path, head: str) -> None:
    """`head` is the commit of figures that name none."""
    try:
        lines = path.read_text().splitlines()
    except OSError as error:
        raise BenchError(f"{path} cannot be read: {error.strerror}") from error
    figures = [{"commit": head} | figure for figure in map(figure_of, lines) if figure]
    if not figures:
        raise BenchError(f"{path} has no figure")
    if unknown := [figure["figure"] for figure in figures if "hardware" not in figure]:
        raise BenchError(f"{', '.join(unknown)} must say on which hardware it was measured")
    print(table(figures))
    README.write_text(updated_readme(README.read_text(), figures, partial=True))


def run_all(names: list[str], update: bool, gate: bool, arguments: list[str]) -> int:
    if arguments and len(names) != 1:
        raise BenchError("arguments after -- belong to exactly one benchmark: name it")
    benchmarks = build(names, arguments)
    head = commit()
    figures = []
    for benchmark in benchmarks:
        figures += run_one(benchmark, head, command_text(benchmark, arguments))
    print(f"\n{table(figures)}")
    if update:
        README.write_text(updated_readme(README.read_text(), figures, partial=bool(arguments)))
    return 1 if gate and any(figure["pass"] is False for figure in figures) else 0


def main() -> int:
    given = sys.argv[1:]
    cut = given.index("--") if "--" in given else len(given)
    parser = argparse.ArgumentParser(description="Runs the benchmarks.")
    parser.add_argument("names", nargs="*", help="only these")
    parser.add_argument("--update", action="store_true", help="write bench/README.md's rows")
    parser.add_argument("--gate", action="store_true", help="a missed goal or limit is a failure")
    parser.add_argument("--enter", type=Path, metavar="FILE", help="write this output's rows")
    parser.add_argument(
        "--commit", help="the commit that --enter's figures measured (default HEAD)"
    )
    arguments = parser.parse_args(given[:cut])
    try:
        if arguments.enter:
            enter(arguments.enter, arguments.commit or commit())
            return 0
        return run_all(arguments.names, arguments.update, arguments.gate, given[cut + 1 :])
    except (BenchError, setup.SetupError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
