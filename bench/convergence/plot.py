# SPDX-License-Identifier: Apache-2.0
"""Held-out loss against virtual time, as an SVG file for the docs."""

from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from bench.convergence.runs import Curve


def write_plot(path: Path, curves: dict[str, Curve]) -> None:
    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    for (name, curve), marker in zip(curves.items(), "so^", strict=True):
        axes.plot(*zip(*curve, strict=True), marker=marker, markersize=4, label=name)
    axes.set(xscale="log", xlabel="virtual seconds (log scale)", ylabel="held-out loss")
    axes.set_xticks([10, 30, 100, 300, 1000], ["10", "30", "100", "300", "1000"])
    axes.minorticks_off()
    axes.grid(alpha=0.3)
    axes.legend()
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "yeto"}):
        figure.savefig(path, metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
    path.write_bytes(path.read_bytes().replace(b" \n", b" "))  # One line for each path.
