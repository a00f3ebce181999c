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
from typing import TYPE_CHECKING, Any

from yeto.errors import YetoError, install_hint
from yeto.report._output_file import IMAGE_MARK, PAGE_MARK, check_output, write_output
from yeto.report.chart import PALETTE, SOFT, Point, draw_curve, draw_scores, new_figure, png_of
from yeto.report.dashboard.export import result_page
from yeto.report.records import read_metrics
from yeto.report.reward import load_rewards, reward_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# The marker and the legend of each event of the tape that is drawn.
_EVENTS = {
    "join": ("^", "island joins"),
    "leave": ("v", "island leaves"),
    "lost": ("x", "island is lost"),
    "finish": ("s", "run finishes"),
}
_LEGEND_ISLANDS_MAX = 12
# An island was absent if its next point is so many times further away than usual, in both time and
# tokens, and the run advanced by at least this share meanwhile.
_GAP_FACTOR, _GAP_SHARE = 5, 0.02


@dataclass
class Curve:
    """The steps of one island over the tokens of the run."""

    seat: int
    points: list[Point] = field(default_factory=list)
    rates: list[Point] = field(default_factory=list)  # learning rate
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


@dataclass
class Picture:
    """Everything that is drawn."""

    curves: list[Curve]
    evals: list[tuple[float, float, str]]  # tokens, loss, and before, during or after
    marks: list[Mark]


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
    return Picture([c for c in curves if c.points], evals, _marks(events, objects))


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
        resumed |= row.get("event") == "resume"
        if not _is_step(row):
            continue
        if curve.points and (resumed or row.get("step", step + 1) <= step):
            curve.breaks.append(len(curve.points))
        step, resumed = row.get("step", step + 1), False
        worked += tokens
        # A run's tokens are known to all islands; alone an island's own are the run's.
        x = float(row.get("tokens_global") or worked)
        curve.points.append((x, float(row["loss"])))
        curve.rates.append((x, float(row.get("lr", 0.0))))
        if "ts" in row:
            stamps.append(float(row["ts"]))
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
        if kind not in _EVENTS or "ts" not in event:
            continue
        before = [tokens for ts, tokens in clock if ts <= float(event["ts"])]
        marks.append(Mark(before[-1] if before else 0.0, kind, event.get("seat")))
    return marks


def color_of(seat: int) -> str:
    return PALETTE[seat % len(PALETTE)]


def loss_figure(picture: Picture) -> "Figure":
    heights = {"loss": 5.5, "learning rate": 1.5}
    figure = new_figure("Loss over tokens", "tokens trained by the run", heights)
    losses, rates = figure.axes
    for curve in picture.curves:
        color = color_of(curve.seat)
        label = f"island {curve.seat}" if curve.seat < _LEGEND_ISLANDS_MAX else ""
        for number, part in enumerate(curve.stretches(curve.points)):
            draw_curve(losses, part, color, "" if number else label)
        for part in curve.stretches(curve.rates):
            rates.plot(*zip(*part, strict=True), color=color)
    draw_scores(losses, sorted((x, loss) for x, loss, _ in picture.evals), "validation loss")
    for event, (marker, label) in _EVENTS.items():
        for number, mark in enumerate(one for one in picture.marks if one.event == event):
            color = color_of(mark.seat) if isinstance(mark.seat, int) else SOFT
            line = losses.axvline(mark.x, 0.02, color=color, linestyle=":", marker=marker)
            line.set(markevery=[0], label="" if number else label)
    losses.legend(loc="upper right")
    return figure


def _trainer_metrics(tape: Path | None, metrics: Sequence[Path]) -> list[dict[str, Any]]:
    """Those of the first island, or else what the tape carries."""
    if metrics:
        return read_metrics(metrics[0])
    events = read_metrics(tape) if tape is not None else []
    return [event["data"] for event in events if isinstance(event.get("data"), dict)]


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
    rewards = load_rewards(_trainer_metrics(options.tape, options.metrics))
    picture = load_picture(options.tape, options.metrics)
    if not (rewards or picture.curves or picture.evals):
        sys.stderr.write(
            "error[E_NOT_FOUND]: no loss was recorded in these files\n"
            f"  where: {', '.join(map(str, [options.tape, *options.metrics]))}\n"
            "  hint: pass the metrics.jsonl of a run that has trained at least one step\n"
        )
        return 66
    name = "reward" if rewards else "loss"
    page, image = options.out / f"{name}.html", options.out / f"{name}.png"
    by_island = {_seat_of(path, order): path for order, path in enumerate(options.metrics)}
    try:
        check_output(page, PAGE_MARK)
        check_output(image, IMAGE_MARK)
        try:
            write_output(image, png_of(reward_figure(rewards) if rewards else loss_figure(picture)))
            print(f"wrote {image}")
        except ImportError:
            print(f"skipped {image.name}: matplotlib is not installed ({install_hint('plot')})")
        summary = options.out / "summary.json"
        write_output(page, result_page(options.tape, by_island, summary).encode())
        print(f"wrote {page}")
    except YetoError as error:
        sys.stderr.write(error.text())
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
