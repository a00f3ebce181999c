# SPDX-License-Identifier: Apache-2.0
"""The charts of `yeto sim --timeline`, which runs this module and saves what it prints.

    python -m yeto.report.timeline html|png REPORT_JSON [NAME TEXT]...

REPORT_JSON is the output of `yeto sim -o json`; each NAME and TEXT is a row of its summary.
"""

import json
import sys
from collections.abc import Sequence

from yeto.errors import YetoError
from yeto.report.chart import PALETTE, Chart, Line
from yeto.report.dashboard.page import render
from yeto.report.output import NO_MATPLOTLIB, Fact, Report, to_html, to_png

# The key in a point of the timeline, the label of its chart, and whether it is a fraction.
_CURVES = (
    ("training", "islands training (%)", True),
    ("participation", "participation (%)", True),
    ("goodput", "goodput (%)", True),
    ("round_s", "round time (s)", False),
)


def timeline_report(report_json: str, facts: Sequence[Fact]) -> Report:
    simulation = json.loads(report_json)
    end_s, timeline = max(simulation["simulated_s"], 1e-9), simulation["timeline"]
    unit, unit_s = ("h", 3600) if end_s > 7200 else ("min", 60) if end_s > 300 else ("s", 1)
    charts = []
    for key, label, fraction in _CURVES:
        points = [(p["at_s"] / unit_s, (p[key] or 0) * (100 if fraction else 1)) for p in timeline]
        peak = max((y for _, y in points), default=0)
        top = max(100, peak) if fraction else max(1.1 * peak, 1e-3)
        chart = Chart((f"simulated time ({unit})", label), end_s / unit_s, (0, top), height=200)
        for (x, _), point in zip(points, timeline, strict=True):
            if point["faults"]:
                tooltip = f"failures: {point['faults']}"
                chart.plot(Line([(x, 0), (x, top)], "#dd3333", opacity=0.25, tooltip=tooltip))
        if points:
            chart.plot(Line(points, PALETTE[0], 1.8))
        charts.append(chart)
    return Report("yeto sim", charts, "Red lines mark island failures.", facts=facts)


def _page(report_json: str, report: Report) -> str:
    """The dashboard, or the PNG's charts as SVG where the dashboard's library is missing."""
    facts = [(fact.heading, fact.text) for fact in report.facts]
    try:
        return render({"simulation": json.loads(report_json), "summary": facts}).html
    except YetoError:
        return to_html(report)


def main(arguments: Sequence[str]) -> int:
    kind, report_json, *rows = arguments
    report = timeline_report(report_json, list(map(Fact, rows[::2], rows[1::2])))
    content = to_png(report) if kind == "png" else _page(report_json, report).encode()
    if content is None:
        sys.stderr.write(f"{NO_MATPLOTLIB}; an .html timeline does not need it\n")
        return 1
    sys.stdout.buffer.write(content)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
