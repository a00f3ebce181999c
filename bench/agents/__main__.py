# SPDX-License-Identifier: Apache-2.0
"""From agent logs to a served agent, on generated and real sessions.

    make bench BENCH=agents
    scripts/bench agents -- [--only PART] [--runs 3]

Each part's module describes its settings.
"""

import argparse
import os
import tempfile
from importlib import import_module
from pathlib import Path

PARTS = ["targets_kept", "tokenizing", "calls_kept", "real_clients"]


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.agents", description="Training on agent logs.")
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--runs", type=int, default=3, help="of each timed part")
    options = parser.parse_args()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    for part in [options.only] if options.only else PARTS:
        with tempfile.TemporaryDirectory(prefix="yeto-agents-") as folder:
            import_module(f"bench.agents.{part}").measure(Path(folder), options.runs)


if __name__ == "__main__":
    main()
