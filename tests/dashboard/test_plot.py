# SPDX-License-Identifier: Apache-2.0
"""The plot: what it reads, that the page needs nothing else, and what happens without files."""

import json
import re
import subprocess
import sys
import xml.dom.minidom
from pathlib import Path

import pytest
from shared.dashboard_checks import content_of

from yeto.learner.plot import load_picture, main, render_html, short, smooth, thin, ticks
from yeto.report import timeline
from yeto.report.chart import Line
from yeto.report.loss import loss_report
from yeto.report.output import Fact, Report, to_html, to_png
from yeto.report.records import read_metrics

POINT = {"at_s": 5, "training": 1, "participation": 1, "goodput": 0.5, "round_s": 0, "faults": 2}
SIMULATION = json.dumps({"simulated_s": 10, "timeline": [POINT]})


def make_run(folder: Path, steps: int = 40) -> tuple[Path, list[Path]]:
    metrics = []
    for seat in (0, 1):
        path = folder / "islands" / str(seat) / "metrics.jsonl"
        path.parent.mkdir(parents=True)
        lines = []
        if seat == 0:
            lines.append({"ts": 90, "event": "eval", "when": "before", "loss": 4.0, "targets": 9})
        lines += [
            {
                "ts": 100 + i,
                "step": i + 1,
                "tokens": 50 * (i + 1),
                "tokens_global": 100 * (i + 1),
                "loss": 4.0 - 0.05 * i,
            }
            for i in range(steps)
        ]
        if seat == 0:
            lines.append({"ts": 300, "event": "eval", "when": "after", "loss": 2.5, "targets": 9})
        path.write_text("".join(json.dumps(x) + "\n" for x in lines) + '{"torn')
        metrics.append(path)
    tape = folder / "events" / "syncer.jsonl"
    tape.parent.mkdir()
    events = [
        {"ts": 99, "event": "join", "seat": 0},
        {"ts": 110.5, "event": "lost", "seat": 1, "reason": "<silence> & so on"},
        {"ts": 120, "event": "round", "round": 1},
        {"ts": 121, "event": "round", "round": 2},
        {"ts": 130, "event": "metric", "seat": 0, "data": {"step": 1, "tokens": 5, "loss": 1.0}},
    ]
    tape.write_text("".join(json.dumps(x) + "\n" for x in events))
    return tape, metrics


def test_the_picture_holds_curves_evaluations_and_marks(tmp_path: Path) -> None:
    tape, metrics = make_run(tmp_path)
    picture = load_picture(tape, metrics)
    assert [curve.seat for curve in picture.curves] == [0, 1]
    assert picture.curves[1].points[-1] == (4000.0, pytest.approx(2.05))
    assert picture.curves[0].tokens == 2000 and picture.curves[0].seconds == 39
    assert picture.evals == [(0.0, 4.0, "before"), (4000.0, 2.5, "after")]
    assert [(m.event, m.seat, m.x) for m in picture.marks] == [("join", 0, 0.0), ("lost", 1, 1100)]
    assert picture.commits == 2


def test_the_tape_alone_is_enough(tmp_path: Path) -> None:
    tape, _ = make_run(tmp_path)
    picture = load_picture(tape, [])
    assert [(c.seat, c.points) for c in picture.curves] == [(0, [(5.0, 1.0)])]


def test_tokens_go_on_over_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    path.write_text(
        "".join(
            json.dumps({"step": s, "tokens": t, "loss": 1.0}) + "\n"
            for s, t in ((1, 10), (2, 20), (1, 10), (2, 20))
        )
    )
    (curve,) = load_picture(None, [path]).curves
    assert [x for x, _ in curve.points] == [10, 20, 30, 40]


def test_a_resumed_island_continues_to_the_right_after_a_gap(tmp_path: Path) -> None:
    rows = [
        {"step": step, "tokens": 10 * step, "loss": 1.0, "lr": 0.5 / step} for step in (1, 2, 3)
    ]
    resume = {"event": "resume", "from_step": 1, "tokens": 10, "lost_steps": 2, "lost_tokens": 20}
    score = {"event": "eval", "when": "during", "loss": 2.0, "tokens_global": 15}
    path = tmp_path / "metrics.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in (*rows, resume, score, *rows[1:])))
    picture = load_picture(None, [path])
    assert [x for x, _ in picture.curves[0].points] == [10, 20, 30, 40, 50]
    assert picture.curves[0].breaks == [3]
    assert picture.curves[0].tokens == 30 and picture.evals == [(15.0, 2.0, "during")]
    page = render_html(picture)
    assert "learning rate, highest logged 0.5" in page and "validation loss: 2.0000" in page


def write_islands(folder: Path, *islands: list[dict]) -> list[Path]:
    paths = [folder / f"{seat}.jsonl" for seat in range(len(islands))]
    for path, rows in zip(paths, islands, strict=True):
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return paths


def step_at(ts: float, step: int, run_tokens: int) -> dict:
    return {"ts": ts, "step": step, "tokens": 10 * step, "tokens_global": run_tokens, "loss": 1.0}


def test_no_line_crosses_the_absence_of_an_island(tmp_path: Path) -> None:
    present = [step_at(t, t, 20 * t) for t in range(1, 91)]
    paused = [step_at(t, n, 20 * t) for n, t in enumerate([*range(1, 31), *range(61, 91)], 1)]
    picture = load_picture(None, write_islands(tmp_path, present, paused))
    assert [curve.breaks for curve in picture.curves] == [[], [30]]
    (chart,) = loss_report(picture).charts
    middle, _ = chart.pixel((900, 0))
    crossing = [
        shape.tooltip
        for shape in chart.shapes
        if isinstance(shape, Line) and shape.points[0][0] < middle < shape.points[-1][0]
    ]
    assert "island 0" in crossing and "island 1" not in crossing


def test_a_restart_from_an_older_snapshot_sets_no_curve_and_no_mark_back(tmp_path: Path) -> None:
    resume = {"ts": 10.6, "event": "resume", "tokens": 20, "lost_tokens": 80}
    steady = [step_at(t, t, 20 * t - (80 if t > 10 else 0)) for t in range(1, 21)]
    restarted = [*steady[:10], resume, *(step_at(t, t - 8, 20 * t - 80) for t in range(11, 21))]
    tape = tmp_path / "tape.jsonl"
    tape.write_text(json.dumps({"ts": 11.5, "event": "join", "seat": 1}))
    picture = load_picture(tape, write_islands(tmp_path, steady, restarted))
    assert [x for x, _ in picture.curves[1].points] == list(range(20, 401, 20))
    assert [x for x, _ in picture.curves[0].points] == list(range(10, 400, 20))
    assert picture.marks[0].x == 220


@pytest.mark.parametrize(("during", "pointed"), [(3.28, True), (3.73, False)])
def test_a_better_earlier_version_is_pointed_to(tmp_path: Path, during, pointed) -> None:
    scores = [
        {"event": "eval", "when": when, "loss": loss}
        for when, loss in (("before", 5.0), ("during", during), ("after", 3.74))
    ]
    page = render_html(load_picture(None, write_islands(tmp_path, [step_at(1, 1, 10), *scores])))
    assert ("yeto export --version best" in page) == pointed


def test_the_page_is_self_contained_and_well_formed(tmp_path: Path) -> None:
    tape, metrics = make_run(tmp_path)
    page = render_html(load_picture(tape, metrics))
    assert not re.search(r"(src|href|url\(|@import|<script)", page)
    svg = xml.dom.minidom.parseString(page[page.index("<svg") : page.index("</svg>") + 6])
    titles = [
        t.firstChild.nodeValue or "" for t in svg.getElementsByTagName("title") if t.firstChild
    ]
    assert "validation loss before training: 4.0000" in titles
    assert any(t.startswith("island 1 is lost (<silence> & so on) at 1,100") for t in titles)
    assert sum("point" in t for t in titles) == 80
    assert "4.000 → 2.500" in page and "-37.5 %" in page and "prefers-color-scheme:dark" in page


def test_files_are_written(tmp_path: Path) -> None:
    tape, metrics = make_run(tmp_path)
    out = tmp_path / "out"
    code = main(["--tape", str(tape), "--metrics", *map(str, metrics), "--out", str(out)])
    assert code == 0 and (out / "loss.html").stat().st_size > 2000
    assert (out / "loss.png").read_bytes().startswith(b"\x89PNG")


def test_without_matplotlib_a_sentence_is_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    tape, metrics = make_run(tmp_path)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main(["--tape", str(tape), "--metrics", str(metrics[0]), "--out", str(tmp_path)]) == 0
    assert "matplotlib is not installed" in capsys.readouterr().out
    assert not (tmp_path / "loss.png").exists() and (tmp_path / "loss.html").exists()


@pytest.mark.parametrize("steps", [1, 2])
def test_short_runs_are_drawn(tmp_path: Path, steps: int) -> None:
    tape, metrics = make_run(tmp_path, steps)
    assert main(["--tape", str(tape), "--metrics", str(metrics[1]), "--out", str(tmp_path)]) == 0


def test_a_run_without_any_loss_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = main(["--metrics", str(tmp_path / "none.jsonl"), "--out", str(tmp_path)])
    assert code == 66 and "none.jsonl" in capsys.readouterr().err


def test_smoothing_keeps_ends_and_straight_lines() -> None:
    line = [(float(x), 2.0 * x) for x in range(100)]
    assert [y for _, y in smooth(line)] == pytest.approx([y for _, y in line])
    assert smooth(line[:5]) == line[:5]


def test_thinning_keeps_the_last_point() -> None:
    line = [(float(x), 0.0) for x in range(10_001)]
    assert len(thin(line)) <= 1500 + 1 and thin(line)[-1] == line[-1] and thin(line)[0] == line[0]


def test_ticks_are_round_and_inside() -> None:
    assert ticks(0, 41_000, 8) == [0, 5000, 10000, 15000, 20000, 25000, 30000, 35000, 40000]
    assert ticks(1.9, 2.1, 4) == pytest.approx([1.9, 1.95, 2.0, 2.05, 2.1])
    assert ticks(3, 3, 4) == [3]
    assert [short(x) for x in (0, 950, 1500, 2e6, 3e9)] == ["0", "950", "1.5k", "2M", "3G"]


def test_the_stored_command_runs_without_a_training_framework(tmp_path: Path) -> None:
    tape, _ = make_run(tmp_path)
    script = (
        "import runpy, sys; sys.modules.update(torch=None, numpy=None, matplotlib=None);"
        "runpy.run_module('yeto.learner.plot', run_name='__main__')"
    )
    subprocess.run([sys.executable, "-c", script, "--tape", tape, "--out", tmp_path], check=True)
    (run,) = content_of((tmp_path / "loss.html").read_text())["runs"]
    assert (run["islands"][0]["id"], run["islands"][0]["series"]["values"]["loss"]) == (0, [1.0])


def test_without_the_chart_library_the_pages_are_plain_charts(tmp_path, monkeypatch, capsys):
    tape, metrics = make_run(tmp_path)
    monkeypatch.setenv("YETO_CHART_JS", str(tmp_path / "none.js"))
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert main(["--tape", str(tape), "--metrics", str(metrics[0]), "--out", str(tmp_path)]) == 0
    assert "apt-get install libjs-chart.js" in capsys.readouterr().out
    page = (tmp_path / "loss.html").read_text()
    assert "<svg" in page and "island 0" in page
    assert timeline.main(["html", SIMULATION, "lease", "20 s"]) == 0
    page = capsys.readouterr().out
    assert page.count("<svg") == page.count("failures: 2") == 4 and "20 s" in page


def test_texts_are_never_read_as_markup() -> None:
    text = r"<script>$\nosuchsymbol$"
    report = Report(text, [], text, text, [Fact(text, text)])
    assert "<script>" not in to_html(report) and to_html(report).count("&lt;script&gt;") == 6
    assert (to_png(report) or b"").startswith(b"\x89PNG")


def test_a_timeline_page_needs_no_matplotlib_and_an_image_says_that_it_does(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert timeline.main(["html", SIMULATION, "lease", "20 s"]) == 0
    content = content_of(capsys.readouterr().out)
    assert content["simulation"]["timeline"] == [POINT]
    assert content["summary"] == [["lease", "20 s"]]
    assert timeline.main(["png", SIMULATION]) == 1
    assert "pip install 'yeto[plot]==" in capsys.readouterr().err


def test_a_sample_with_a_unicode_line_separator_is_one_line_of_metrics(tmp_path):
    (tmp_path / "m").write_text('{"text":"a\u2028b"}\n[]\n{"torn\n{"step":1}', encoding="utf-8")
    assert read_metrics(tmp_path / "m") == [{"text": "a\u2028b"}, {"step": 1}]
