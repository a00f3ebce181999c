# SPDX-License-Identifier: Apache-2.0
"""The plot: what it reads, that the page needs nothing else, and what happens without files."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from shared.dashboard_checks import content_of

from yeto.report.chart import smooth
from yeto.report.loss import color_of, load_picture, loss_figure, main
from yeto.report.records import read_metrics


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
    assert picture.evals == [(0.0, 4.0, "before"), (4000.0, 2.5, "after")]
    assert [(m.event, m.seat, m.x) for m in picture.marks] == [("join", 0, 0.0), ("lost", 1, 1100)]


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
    assert picture.evals == [(15.0, 2.0, "during")]
    losses, rates = loss_figure(picture).axes
    assert losses.lines[-1].get_xydata().tolist() == [[15, 2]]
    assert [max(line.get_ydata()) for line in rates.lines] == [0.5, 0.25]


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
    lines = loss_figure(picture).axes[0].lines
    crossing = {one.get_color() for one in lines if one.get_xdata()[0] < 900 < one.get_xdata()[-1]}
    assert crossing == {color_of(0)}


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


def test_the_stored_command_runs_without_a_training_framework(tmp_path: Path) -> None:
    tape, _ = make_run(tmp_path)
    script = (
        "import runpy, sys; sys.modules.update(torch=None, numpy=None, matplotlib=None);"
        "runpy.run_module('yeto.learner.plot', run_name='__main__')"
    )
    subprocess.run([sys.executable, "-c", script, "--tape", tape, "--out", tmp_path], check=True)
    (run,) = content_of((tmp_path / "loss.html").read_text())["runs"]
    assert (run["islands"][0]["id"], run["islands"][0]["series"]["values"]["loss"]) == (0, [1.0])


def test_without_the_chart_library_only_the_image_is_written(tmp_path, monkeypatch, capsys):
    tape, metrics = make_run(tmp_path)
    monkeypatch.setenv("YETO_CHART_JS", str(tmp_path / "none.js"))
    assert main(["--tape", str(tape), "--metrics", str(metrics[0]), "--out", str(tmp_path)]) != 0
    assert "apt-get install libjs-chart.js" in capsys.readouterr().err
    assert (tmp_path / "loss.png").exists() and not (tmp_path / "loss.html").exists()


def test_a_sample_with_a_unicode_line_separator_is_one_line_of_metrics(tmp_path):
    (tmp_path / "m").write_text('{"text":"a\u2028b"}\n[]\n{"torn\n{"step":1}', encoding="utf-8")
    assert read_metrics(tmp_path / "m") == [{"text": "a\u2028b"}, {"step": 1}]
