# SPDX-License-Identifier: Apache-2.0
"""The benchmarks of reinforcement learning.

    scripts/bench rl [-- --only NAME …]

Each is a module of this package with `def figures() -> Iterator[str]`, which yields one
`Figure.line(values)` per figure, and any lines for people. Other modules are helpers.
"""

import argparse
import importlib
from pathlib import Path


def main() -> None:
    files = sorted(Path(__file__).parent.glob("[!_]*.py"))
    names = [file.stem for file in files if "\ndef figures(" in file.read_text()]
    parser = argparse.ArgumentParser(description="Runs the benchmarks of reinforcement learning.")
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME",
                        help=f"some of: {', '.join(names)}")  # fmt: skip
    for name in parser.parse_args().only:
        for line in importlib.import_module(f"bench.rl.{name}").figures():
            print(line, flush=True)


if __name__ == "__main__":
    main()
