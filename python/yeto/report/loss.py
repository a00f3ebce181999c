# SPDX-License-Identifier: Apache-2.0
"""Loss curves of a run: loss.html, which is its dashboard, and loss.png if matplotlib is
installed. An RL run gets reward.html and reward.png instead.

    python -m yeto.report.loss --tape events/syncer.jsonl \\
        --metrics islands/0/metrics.jsonl islands/1/metrics.jsonl --out artifacts
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from yeto.errors import YetoError, install_hint
from yeto.report._output_file import IMAGE_MARK, PAGE_MARK, check_output, write_output
from yeto.report.chart import png_of, run_figure
from yeto.report.dashboard.export import result_document
from yeto.report.dashboard.page import render


def _write_plots(tape: Path | None, metrics: Sequence[Path], out: Path) -> None:
    by_island = {
        int(path.parent.name) if path.parent.name.isdecimal() else order: path
        for order, path in enumerate(metrics)
    }
    run = result_document(tape, by_island, out / "summary.json")
    if not (run["evaluations"] or any(one["series"]["step"] for one in run["islands"])):
        where = ", ".join(map(str, [tape, *metrics]))
        hint = "pass the metrics.jsonl of a run that has trained at least one step"
        raise YetoError("E_NOT_FOUND", "no loss was recorded in these files", where, hint)
    name = "reward" if run["kind"] == "rl" else "loss"
    page, image = out / f"{name}.html", out / f"{name}.png"
    check_output(page, PAGE_MARK)
    check_output(image, IMAGE_MARK)
    try:
        write_output(image, png_of(run_figure(run)))
        print(f"wrote {image}")
    except ImportError:
        print(f"skipped {image.name}: matplotlib is not installed ({install_hint('plot')})")
    write_output(page, render({"runs": [run]}).html.encode())
    print(f"wrote {page}")


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m yeto.report.loss", description="Draws the loss curves of a run."
    )
    parser.add_argument("--tape", type=Path, help="the syncer's tape, events/syncer.jsonl")
    parser.add_argument(
        "--metrics",
        type=Path,
        nargs="+",
        default=[],
        help="metrics.jsonl of the islands, in folders named by island number",
    )
    parser.add_argument("--out", type=Path, required=True, help="folder for loss.html and loss.png")
    options = parser.parse_args(argv)
    try:
        _write_plots(options.tape, options.metrics, options.out)
    except YetoError as error:
        sys.stderr.write(error.text())
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
