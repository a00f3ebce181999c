# SPDX-License-Identifier: Apache-2.0
"""Everyday commands and Python calls at two sizes, each beside the obvious library call.

    make bench BENCH=everyday
    scripts/bench everyday -- [--only CASE …] [--small] [--keep DIR]

The cases are in the files `*_cases.py`. docs/benchmarks/everyday.md describes the method.
"""

import argparse
import tempfile
from importlib import import_module
from pathlib import Path

from bench.everyday.harness import CASES, Case, Cost, Work
from bench.figures import Figure, print_figure

WORST = Figure("everyday/worst", "x the library call", limit=2)
NOTICEABLE_SECONDS = 1


def measure(case: Case, size: int, inputs: Path) -> tuple[Cost, Cost | None]:
    with tempfile.TemporaryDirectory(prefix="yeto-everyday-") as folder:
        ours, baseline = case.measure(Work(Path(folder), inputs), size)
    beside = (
        f"   baseline {baseline}   {ours.seconds / baseline.seconds:6.2f} x" if baseline else ""
    )
    print(f"{case.name:<18}{size:>8,}   {ours}{beside}", flush=True)
    return ours, baseline


def run(cases: list[Case], inputs: Path, small: bool) -> None:
    ratios = {}
    for case in cases:
        for size in case.sizes[:1] if small else case.sizes:
            ours, baseline = measure(case, size, inputs)
            if baseline is None:
                continue
            ratio = ours.seconds / baseline.seconds
            if case.figure is None and ours.seconds > NOTICEABLE_SECONDS:
                ratios[f"{case.name} at {size:,}"] = ratio
            elif case.figure and size == case.sizes[-1]:
                print_figure(case.figure, [ratio])
    if ratios:
        worst = max(ratios, key=ratios.__getitem__)
        print(f"the worst ratio is that of {worst}")

        is_whole = len(cases) == len(CASES) and not small
        part = Figure("everyday/worst_of_part", WORST.unit)
        print_figure(WORST if is_whole else part, [ratios[worst]])


def main() -> None:
    for path in sorted(Path(__file__).parent.glob("*_cases.py")):
        import_module(f"bench.everyday.{path.stem}")
    parser = argparse.ArgumentParser(prog="bench.everyday", description="Everyday commands.")
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--small", action="store_true", help="only each case's smaller size")
    parser.add_argument("--keep", type=Path, help="a folder that keeps the inputs between runs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="yeto-everyday-") as folder:
        inputs = (options.keep or Path(folder)).absolute()
        run([CASES[name] for name in options.only], inputs, options.small)


if __name__ == "__main__":
    main()
