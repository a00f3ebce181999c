# SPDX-License-Identifier: Apache-2.0
"""Preference tuning and images as input, beside TRL with equal settings.

    make bench BENCH=methods
    scripts/bench methods -- [--only PART] [--runs 1]

Each part's module describes its settings. TRL is installed into build/bench-trl.
"""

import argparse
import os
import tempfile
from importlib import import_module
from pathlib import Path

PARTS = ["dpo", "vision"]


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.methods", description="Methods beside TRL.")
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--runs", type=int, default=1, help="of each arm, alternating")
    options = parser.parse_args()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    for part in [options.only] if options.only else PARTS:
        with tempfile.TemporaryDirectory(prefix="yeto-methods-") as folder:
            import_module(f"bench.methods.{part}").measure(Path(folder), options.runs)


if __name__ == "__main__":
    main()
