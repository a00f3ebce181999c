# SPDX-License-Identifier: Apache-2.0
"""Loss curves of a run: loss.html, which is its dashboard, and loss.png if matplotlib is
installed. An RL run gets reward.html and reward.png instead.

    python -m yeto.report.loss --tape events/syncer.jsonl \\
        --metrics islands/0/metrics.jsonl islands/1/metrics.jsonl --out artifacts
"""

import argparse
import statistics
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.report._output_file import IMAGE_MARK, PAGE_MARK, check_output, write_output
from yeto.report.chart import INK, PALETTE, SOFT, TOP, WIDTH, Chart, Line, Marker, Point, Text, thin
from yeto.report.chart import smooth as smooth
from yeto.report.dashboard.export import result_page
from yeto.report.output import NO_MATPLOTLIB, Fact, Report, to_html, to_png
from yeto.report.records import clock_text, read_metrics
from yeto.report.reward import reward_report

_SIGNS = {"join": "▲", "leave": "▼", "lost": "✕", "finish": "■"}
# An island was absent if its next point is so many times further away than usual, in both time and
# tokens, and the run advanced by at least this share meanwhile.
_GAP_FACTOR, _GAP_SHARE = 5, 0.02


@dataclass
class Curve:
    """The steps of one island over the tokens of the run."""

    seat: int
    points: list[Point] = field(default_factory=list)
    rates: list[Point] = field(default_factory=list)  # learning rate
    tokens: int = 0
    seconds: float = 0.0
    breaks: list[int] = field(default_factory=list)  # the points that follow a restart or absence

    def stretches(self, points: list[Point]) -> list[list[Point]]:
        """`points` or `rates`, cut where the island did not train."""
        return [points[begin:end] for begin, end in pairwise([0, *self.breaks, len(points)])]


@dataclass(frozen=True)
class Mark:
    """Something that happened: join, leave, lost, finish; `x` in tokens of the run."""

    x: float
    event: str
    seat: int | None
    text: str


@dataclass
class Picture:
    """Everything that is drawn."""

    curves: list[Curve]
    evals: list[tuple[float, float, str]]  # tokens, loss, and before, during or after
    marks: list[Mark]
    commits: int

    @property
    def x_max(self) -> float:
        xs = [p[0] for c in self.curves for p in c.points] + [e[0] for e in self.evals]
        return max(xs, default=1.0) or 1.0

    @property
    def y_range(self) -> tuple[float, float]:
        ys = [p[1] for c in self.curves for p in c.points] + [e[1] for e in self.evals]
        if not ys:
            return 0.0, 1.0
        low, high = min(ys), max(ys)
        room = max(0.08 * (high - low), 0.02 * max(abs(high), 0.1))
        return max(0.0, low - room) if low >= 0 else low - room, high + room


def load_picture(tape: Path | None, metrics: Sequence[Path]) -> Picture:
    """Reads the files of a run; files that are missing or torn give what they hold."""
    objects: dict[int, list[dict[str, Any]]] = {}
    for order, path in enumerate(metrics):
        objects.setdefault(_seat_of(path, order), []).extend(read_metrics(path))
    events = read_metrics(tape) if tape is not None else []
    if not objects:  # the tape carries the same objects
        for event in events:
            if event.get("event") == "metric" and isinstance(event.get("data"), dict):
                objects.setdefault(int(event.get("seat", 0)), []).append(event["data"])
    _recount_after_restarts(objects)
    curves = [_curve(seat, rows) for seat, rows in sorted(objects.items())]
    end = max((p[0] for c in curves for p in c.points), default=0.0)
    evals = [
        (_eval_place(row, end), float(row["loss"]), str(row["when"]))
        for rows in objects.values()
        for row in rows
        if row.get("event") == "eval" and "loss" in row and "when" in row
    ]
    commits = sum(event.get("event") == "round" for event in events)
    return Picture([c for c in curves if c.points], evals, _marks(events, objects), commits)


def _seat_of(metrics: Path, order: int) -> int:
    return int(metrics.parent.name) if metrics.parent.name.isdecimal() else order


def _recount_after_restarts(objects: dict[int, list[dict[str, Any]]]) -> None:
    """An island that resumes from an older snapshot sets the run's token count back. Then
    `tokens_global` is replaced by the sum of all work so far, including what was done twice."""
    counts = (
        [row.get("tokens_global") for row in rows if _is_step(row)] for rows in objects.values()
    )
    if not any(b < a for some in counts for a, b in pairwise(filter(None, some))):
        return
    work = [pair for rows in objects.values() for pair in _work(rows)]
    total = 0
    for row, tokens in sorted(work, key=lambda pair: pair[0].get("ts", 0)):
        total += tokens
        row["tokens_global"] = total


def _is_step(row: dict[str, Any]) -> bool:
    return "event" not in row and isinstance(row.get("loss"), int | float)


def _work(rows: list[dict[str, Any]]) -> Iterator[tuple[dict[str, Any], int]]:
    """Each object of an island, with the tokens that it trained since the one before."""
    last = 0
    for row in rows:
        if row.get("event") == "resume":
            last = int(row["tokens"])
        tokens = int(row.get("tokens", 0)) if _is_step(row) else last
        yield row, tokens - last if tokens >= last else tokens  # a restart counts from zero
        last = tokens


def _eval_place(row: dict[str, Any], end: float) -> float:
    """In tokens of the run."""
    places = {"before": 0.0, "during": float(row.get("tokens_global", end))}
    return places.get(row["when"], end)


def _curve(seat: int, rows: list[dict[str, Any]]) -> Curve:
    curve = Curve(seat)
    stamps = []
    step, worked, resumed = 0, 0, False
    for row, tokens in _work(rows):
        if row.get("event") == "resume":  # what came after the snapshot is trained again
            curve.tokens -= int(row.get("lost_tokens", 0))
            resumed = True
        if not _is_step(row):
            continue
        if curve.points and (resumed or row.get("step", step + 1) <= step):
            curve.breaks.append(len(curve.points))
        step, resumed = row.get("step", step + 1), False
        curve.tokens += tokens
        worked += tokens
        # A run's tokens are known to all islands; alone an island's own are the run's.
        x = float(row.get("tokens_global") or worked)
        curve.points.append((x, float(row["loss"])))
        curve.rates.append((x, float(row.get("lr", 0.0))))
        if "ts" in row:
            stamps.append(float(row["ts"]))
    if len(stamps) > 1:
        curve.seconds = stamps[-1] - stamps[0]
    if len(stamps) == len(curve.points) > 2:
        curve.breaks = sorted({*curve.breaks, *_absences([x for x, _ in curve.points], stamps)})
    return curve


def _absences(xs: list[float], stamps: list[float]) -> list[int]:
    """The points before which the run advanced for long without this island."""
    tokens, seconds = ([b - a for a, b in pairwise(values)] for values in (xs, stamps))
    far = max(_GAP_FACTOR * statistics.median(tokens), _GAP_SHARE * xs[-1])
    long = _GAP_FACTOR * statistics.median(seconds)
    return [i + 1 for i in range(len(tokens)) if tokens[i] > far and seconds[i] > long]


def _marks(events: list[dict[str, Any]], objects: dict[int, list[dict[str, Any]]]) -> list[Mark]:
    """Places events of the tape by time on the token axis."""
    clock = sorted(
        (float(row["ts"]), float(row.get("tokens_global") or row.get("tokens", 0)))
        for rows in objects.values()
        for row in rows
        if "event" not in row and "ts" in row
    )
    marks = []
    for event in events:
        kind = event.get("event")
        if kind not in ("join", "leave", "lost", "finish") or "ts" not in event:
            continue
        before = [tokens for ts, tokens in clock if ts <= float(event["ts"])]
        seat = event.get("seat")
        who = f"island {seat} " if isinstance(seat, int) else ""
        names = {"join": "joins", "leave": "leaves", "lost": "is lost", "finish": "run finishes"}
        text = f"{who}{names[kind]}"
        reason = event.get("reason")
        if isinstance(reason, str) and reason:
            text += f" ({reason})"
        marks.append(Mark(before[-1] if before else 0.0, kind, seat, text))
    return marks


def color_of(seat: int) -> str:
    return PALETTE[seat % len(PALETTE)]


def rate_curve(picture: Picture) -> tuple[list[Point], float]:
    """The learning rate, the same on all islands, and its highest value; empty without one."""
    longest = max((curve.rates for curve in picture.curves), key=len, default=[])
    peak = max((rate for curve in picture.curves for _, rate in curve.rates), default=0.0)
    return (thin(longest), peak) if peak > 0 and len(longest) > 1 else ([], 0.0)


def loss_report(picture: Picture) -> Report:
    chart = Chart(("tokens trained by the run", "loss"), picture.x_max * 1.02, picture.y_range)
    legend = [("◆ validation loss", INK)] if picture.evals else []
    rates, peak = rate_curve(picture)
    if rates:  # It has its own scale, from 0 at the bottom to its highest value at the top.
        name = f"learning rate, highest logged {peak:.3g}"
        longest = max(picture.curves, key=lambda curve: len(curve.rates))
        for part in map(thin, longest.stretches(longest.rates)):
            scaled = [(x, chart.low + rate / peak * (chart.high - chart.low)) for x, rate in part]
            chart.plot(Line(scaled, SOFT, 1.5, dashes=(1.5, 4), tooltip=name))
        legend.append((f"··· {name}", SOFT))
    for mark in picture.marks:
        _draw_mark(chart, mark)
    for curve in picture.curves:
        _draw_curve(chart, curve)
        legend.append((f"— island {curve.seat}", color_of(curve.seat)))
    for x, loss, when in picture.evals:
        _draw_evaluation(chart, (x, loss), when)
    chart.legend(legend)
    return Report(
        "Loss over tokens",
        [chart],
        "▲ island joins   ▼ leaves   ✕ is lost   ■ run finishes" if picture.marks else "",
        "The smoothed training loss of each island; the thin line is the raw loss. "
        "Hover over the chart to see values.",
        _facts(picture),
    )


def _draw_curve(chart: Chart, curve: Curve) -> None:
    color, name = color_of(curve.seat), f"island {curve.seat}"
    alone = set()  # A stretch of one point has no line.
    for part in curve.stretches(curve.points):
        raw, smoothed = thin(part), thin(smooth(part))
        if raw != smoothed:
            chart.plot(Line(raw, color, opacity=0.28))
        chart.plot(Line(smoothed, color, 2.2, tooltip=name))
        if len(part) == 1:
            alone.add(part[0])
    for number, (x, y) in enumerate(thin(curve.points), 1):
        tooltip = f"{name}, point {number}: loss {y:.4f} at {x:,.0f} tokens"
        at = chart.pixel((x, y))
        chart.shapes.append(Marker(at, color, hover_only=(x, y) not in alone, tooltip=tooltip))


def _draw_mark(chart: Chart, mark: Mark) -> None:
    color, lane = (color_of(mark.seat), mark.seat % 3) if isinstance(mark.seat, int) else (SOFT, 3)
    x, _ = chart.pixel((mark.x, 0))
    tooltip = f"{mark.text} at {mark.x:,.0f} tokens"
    chart.shapes += [
        Line([(x, TOP), (x, chart.bottom)], color, opacity=0.75, dashes=(3, 4), tooltip=tooltip),
        Text((x + 4, chart.bottom - 6 - 14 * lane), _SIGNS[mark.event], color, 11),
    ]


def _draw_evaluation(chart: Chart, point: Point, when: str) -> None:
    (x, y), loss = chart.pixel(point), point[1]
    if when == "during":  # There can be many of these, so they get no label.
        chart.shapes.append(Marker((x, y), INK, 5, True, tooltip=f"validation loss: {loss:.4f}"))
        return
    anchor, shift = ("end", -12) if x > WIDTH / 2 else ("start", 12)
    chart.shapes += [
        Marker((x, y), INK, 7, True, tooltip=f"validation loss {when} training: {loss:.4f}"),
        Text((x + shift, y - 9), f"{loss:.3f}", INK, 14, anchor),
    ]


def _facts(picture: Picture) -> list[Fact]:
    facts = []
    losses = {when: loss for _, loss, when in picture.evals}
    if losses.get("before") and "after" in losses:
        before, after = losses["before"], losses["after"]
        change = 100 * (after / before - 1)
        facts.append(Fact(f"{before:.3f} → {after:.3f}", f"validation loss, {change:+.1f} %"))
    best = min((loss for _, loss, when in picture.evals if when == "during"), default=None)
    if best is not None and "after" in losses and best <= 0.99 * losses["after"]:
        facts.append(Fact(f"{best:.3f}", "an earlier version: yeto export --version best"))
    for curve in picture.curves:
        pace = f", {curve.tokens / curve.seconds:,.0f}/s" if curve.seconds > 0 else ""
        work = f"{curve.tokens:,} tokens in {clock_text(curve.seconds)}{pace}"
        text = f"island {curve.seat}: last loss, {work}"
        facts.append(Fact(f"{curve.points[-1][1]:.3f}", text, color_of(curve.seat)))
    if picture.commits:
        what = "rounds merged" if len(picture.curves) > 1 else "updates received"
        facts.append(Fact(str(picture.commits), f"{what} by the syncer"))
    return facts


def render_html(picture: Picture) -> str:
    """Returns a page with the chart of loss.png as SVG. It has no script and needs no network."""
    return to_html(loss_report(picture))


def write_png(picture: Picture, path: Path) -> bool:
    """Returns False, and writes nothing, if matplotlib is not installed."""
    image = to_png(loss_report(picture))
    if image is not None:
        path.write_bytes(image)
    return image is not None


def _trainer_metrics(tape: Path | None, metrics: Sequence[Path]) -> list[dict[str, Any]]:
    """Those of the first island, or else what the tape carries."""
    if metrics:
        return read_metrics(metrics[0])
    events = read_metrics(tape) if tape is not None else []
    return [event["data"] for event in events if isinstance(event.get("data"), dict)]


def _page(tape: Path | None, metrics: Sequence[Path], report: Report, out: Path) -> str:
    """The dashboard, or the PNG's chart as SVG where the dashboard's library is missing."""
    try:
        by_island = {_seat_of(path, order): path for order, path in enumerate(metrics)}
        return result_page(tape, by_island, out / "summary.json")
    except YetoError as error:
        print(f"the page is a plain chart, because {error.what}: {error.hint}")
        return to_html(report)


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
    name, report = "reward", reward_report(_trainer_metrics(options.tape, options.metrics))
    if report is None:
        picture = load_picture(options.tape, options.metrics)
        name, report = "loss", loss_report(picture) if picture.curves or picture.evals else None
    if report is None:
        sys.stderr.write(
            "error[E_NOT_FOUND]: no loss was recorded in these files\n"
            f"  where: {', '.join(map(str, [options.tape, *options.metrics]))}\n"
            "  hint: pass the metrics.jsonl of a run that has trained at least one step\n"
        )
        return 66
    try:
        page, image = options.out / f"{name}.html", options.out / f"{name}.png"
        check_output(page, PAGE_MARK)
        check_output(image, IMAGE_MARK)
        write_output(page, _page(options.tape, options.metrics, report, options.out).encode())
        print(f"wrote {page}")
        if content := to_png(report):
            write_output(image, content)
            print(f"wrote {image}")
        else:
            print(f"skipped {image.name}: {NO_MATPLOTLIB}")
    except YetoError as error:
        sys.stderr.write(error.text())
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
