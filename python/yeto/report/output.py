# SPDX-License-Identifier: Apache-2.0
"""Writes the shapes of charts as a self-contained HTML page, or as a PNG image."""

import io
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from yeto.errors import install_hint
from yeto.report._output_file import IMAGE_MARK, PAGE_MARK
from yeto.report.chart import GRID, INK, LEFT, SOFT, WIDTH, Chart, Line, Shape, Text

NO_MATPLOTLIB = f"matplotlib is not installed ({install_hint('plot')})"

_THEME = {INK: "var(--ink)", SOFT: "var(--soft)", GRID: "var(--grid)"}
_STYLE = f"""
:root{{color-scheme:light dark;--paper:#fff;--ink:{INK};--soft:{SOFT};--grid:{GRID};--box:#f8f9fb}}
@media (prefers-color-scheme:dark){{:root{{--paper:#12151c;--ink:#e8ebf1;--soft:#98a2b3;
--grid:#2a303c;--box:#1a1f29}}}}
body{{margin:0;background:var(--paper);color:var(--ink);
font:15px/1.5 system-ui,-apple-system,"Segoe UI",sans-serif}}
main{{max-width:1000px;margin:0 auto;padding:28px 20px}}
h1{{font-size:22px;margin:0 0 4px}}p{{margin:0 0 18px;color:var(--soft)}}
svg{{width:100%;height:auto;display:block}}polyline{{fill:none;stroke-linejoin:round}}
.hover{{opacity:0}}.hover:hover{{opacity:1}}.facts{{display:flex;flex-wrap:wrap;gap:10px}}
.facts div{{background:var(--box);border:1px solid var(--grid);border-radius:8px;padding:10px 14px}}
.facts b{{display:block;font-size:17px}}.facts span{{color:var(--soft);font-size:13px}}
"""


@dataclass(frozen=True)
class Fact:
    """A box below the charts of a page."""

    heading: str
    text: str
    color: str = INK


@dataclass(frozen=True)
class Report:
    """All texts are plain text: they are never read as markup."""

    title: str
    charts: Sequence[Chart]
    caption: str = ""
    introduction: str = ""  # on the page only
    facts: Sequence[Fact] = ()  # on the page only


def to_html(report: Report) -> str:
    """Returns a page that needs no other file and no network."""
    charts = "".join(
        f'<svg viewBox="0 0 {WIDTH} {chart.height}" role="img" aria-label="{escape(chart.label)}">'
        f"{''.join(map(_svg_element, chart.shapes))}</svg>"
        for chart in report.charts
    )
    facts = "".join(
        f'<div><b style="color:{_THEME.get(fact.color, fact.color)}">{escape(fact.heading)}</b>'
        f"<span>{escape(fact.text)}</span></div>"
        for fact in report.facts
    )
    return (
        f'<!doctype html>\n<html lang="en"><head><meta charset="utf-8">{PAGE_MARK}'
        '<meta name="viewport" content="width=device-width,initial-scale=1">'
        f"<title>{escape(report.title)}</title><style>{_STYLE}</style></head><body><main>"
        f"<h1>{escape(report.title)}</h1><p>{escape(report.introduction)}</p>{charts}"
        f'<p>{escape(report.caption)}</p><div class="facts">{facts}</div></main></body></html>\n'
    )


def _svg_element(shape: Shape) -> str:
    color = _THEME.get(shape.color, shape.color)
    tooltip = f"<title>{escape(shape.tooltip)}</title>" if shape.tooltip else ""
    if isinstance(shape, Line):
        points = " ".join(f"{x:.1f},{y:.1f}" for x, y in shape.points)
        dashes = " ".join(map(str, shape.dashes)) or "none"
        return (
            f'<polyline points="{points}" stroke="{color}" stroke-width="{shape.width}" '
            f'opacity="{shape.opacity}" stroke-dasharray="{dashes}">{tooltip}</polyline>'
        )
    x, y = shape.at
    if isinstance(shape, Text):
        return (
            f'<text x="{x:.1f}" y="{y:.1f}" fill="{color}" font-size="{shape.size}" '
            f'text-anchor="{shape.anchor}">{tooltip}{escape(shape.text)}</text>'
        )
    r = shape.radius
    rest = f'fill="{color}"' + (' class="hover"' if shape.hover_only else "")
    if shape.diamond:
        outline = f"M{x:.1f} {y - r:.1f}l{r} {r}-{r} {r}-{r}-{r}z"
        return f'<path d="{outline}" {rest}>{tooltip}</path>'
    return f'<circle cx="{x:.1f}" cy="{y:.1f}" r="{r}" {rest}>{tooltip}</circle>'


def to_png(report: Report) -> bytes | None:
    """Returns the image, or None if matplotlib is not installed."""
    try:
        from matplotlib import figure, lines, transforms
    except ImportError:
        return None
    rows: list[tuple[int, Sequence[Shape]]] = [
        (36, [Text((LEFT, 26), report.title, INK, 18)]),
        *((chart.height, chart.shapes) for chart in report.charts),
        (26, [Text((LEFT, 14), report.caption)]),
    ]
    top = sum(height for height, _ in rows)
    # One pixel of a chart is one typographic point, the unit of matplotlib's sizes.
    image = figure.Figure(figsize=(WIDTH / 72, top / 72), facecolor="white")
    for height, shapes in rows:
        place = transforms.Affine2D().translate(0, -top).scale(1 / 72, -1 / 72)
        common = {"transform": place + image.dpi_scale_trans}
        for order, shape in enumerate(shapes):
            common |= {"color": shape.color, "zorder": order}
            if isinstance(shape, Line):
                dashes = (0, [length / shape.width for length in shape.dashes] or None)
                style = {"lw": shape.width, "alpha": shape.opacity, "ls": dashes}
                image.add_artist(lines.Line2D(*zip(*shape.points, strict=True), **style, **common))
            elif isinstance(shape, Text):
                align = {"start": "left", "middle": "center", "end": "right"}[shape.anchor]
                font = {"size": shape.size, "ha": align, "parse_math": False}
                image.text(*shape.at, shape.text, **font, **common)
            elif not shape.hover_only:
                style = {"marker": "D" if shape.diamond else "o", "ms": 1.5 * shape.radius}
                image.add_artist(lines.Line2D([shape.at[0]], [shape.at[1]], **style, **common))
        top -= height
    out = io.BytesIO()
    image.savefig(out, format="png", dpi=108, metadata={"Software": IMAGE_MARK})
    return out.getvalue()
