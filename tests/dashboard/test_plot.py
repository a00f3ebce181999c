# SPDX-License-Identifier: Apache-2.0
"""The plot: what it reads, that the page needs nothing else, and what happens without files."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from shared.dashboard_checks import content_of

from yeto.report.chart import PALETTE, run_figure, smooth
from yeto.report.dashboard.export import result_document
from yeto.report.loss import main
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


def charts_of(folder, *islands):
    paths = {seat: folder / f"{seat}.jsonl" for seat in range(len(islands))}
    for path, rows in zip(paths.values(), islands, strict=True):
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return run_figure(result_document(None, paths, folder / "none")).axes


def test_the_image_has_each_island_and_the_evaluations(tmp_path: Path) -> None:
    tape, metrics = make_run(tmp_path)
    losses, _ = run_figure(result_document(tape, dict(enumerate(metrics)), tmp_path / "none")).axes
    drawn = {line.get_label(): line.get_xydata().tolist() for line in losses.lines}
    assert drawn["island 0"][-1] == drawn["island 1"][-1] == [40, pytest.approx(2.05)]
    assert drawn["validation loss"] == [[0, 4.0], [40, 2.5]]


def test_the_image_names_a_delivered_best_version(tmp_path: Path) -> None:
    tape, metrics = make_run(tmp_path)
    lines = metrics[0].read_text().splitlines()
    lines.insert(21, json.dumps({"ts": 119.5, "event": "eval", "when": "during", "loss": 2.0}))
    metrics[0].write_text("\n".join(lines))
    run = result_document(tape, dict(enumerate(metrics)), tmp_path / "none")
    losses, _ = run_figure(run | {"status": {"delivered_best": True}}).axes
    assert {one.get_text(): one.xy for one in losses.texts}["delivered: 2.000"] == (20, 2.0)


def test_steps_that_were_trained_again_get_a_line_of_their_own(tmp_path: Path) -> None:
    rows = [{"step": n, "tokens": 10 * n, "loss": 1.0, "lr": 0.5 / n} for n in (1, 2, 3)]
    resume = {"event": "resume", "from_step": 1, "tokens": 10}
    _, rates = charts_of(tmp_path, [*rows, resume, *rows[1:]])
    assert [list(line.get_xdata()) for line in rates.lines[::2]] == [[1, 2, 3], [2, 3]]


def test_no_line_crosses_the_pause_of_an_island(tmp_path: Path) -> None:
    def steps(times):
        return [{"ts": ts, "step": n, "loss": 1.0} for n, ts in enumerate(times, 1)]

    losses, _ = charts_of(tmp_path, steps(range(60)), steps([*range(30), *range(900, 930)]))
    crossing = [one for one in losses.lines if one.get_xdata()[0] < 30.5 < one.get_xdata()[-1]]
    assert {one.get_color() for one in crossing} == {PALETTE[0]}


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
