# SPDX-License-Identifier: Apache-2.0
"""How the dashboard reads a run's events: once each, in bounded memory, whatever they hold."""

import json
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st
from shared.generated_run import GeneratedRun

from yeto.report.dashboard import lines
from yeto.report.dashboard.document import run_document
from yeto.report.dashboard.history import History, metrics_files
from yeto.report.dashboard.lanes import lane
from yeto.report.dashboard.page import to_json
from yeto.report.dashboard.series import Point, Series
from yeto.report.dashboard.tape import Change


def read(folder, history=None):
    history = history or History(folder / "events/syncer.jsonl", 2)
    history.follow(metrics_files(folder))
    list(history.read())
    return history


def shown(history):
    return json.loads(to_json(run_document(None, history) | {"now": 0}))


def test_files_that_grow_in_any_pieces_give_what_one_read_gives(tmp_path):
    run = GeneratedRun(tmp_path, "whole", 2)
    run.train(12)
    files = [path.relative_to(run.folder) for path in run.folder.rglob("*.jsonl")]
    copy, history = tmp_path / "copy", None
    for end in range(0, 40_000, 997):
        for name in files:
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes((run.folder / name).read_bytes()[:end])
        history = read(copy, history)
        assert history.damaged_lines(growing=True) == 0
    assert shown(history) == shown(read(run.folder)) and history.bytes_unread() == 0


def test_a_replaced_file_is_read_again_and_the_tape_stands_in_for_a_missing_one(tmp_path):
    run = GeneratedRun(tmp_path, "run", 2)
    run.train(5)
    (run.folder / "islands/1/metrics.jsonl").unlink()
    history = read(run.folder)
    (run.folder / "islands/0/metrics.jsonl").write_text(json.dumps(run.step(7)) + "\n")
    steps = [one["series"]["step"] for one in shown(read(run.folder, history))["islands"]]
    assert steps == [[70], [10, 20, 30, 40, 50]]


def test_torn_damaged_and_overlong_lines_are_skipped_and_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "LINE_BYTES_MAX", 300_000)
    run = GeneratedRun(tmp_path, "run", 1)
    run.train(2)
    name = "islands/0/metrics.jsonl"
    run.append(name, '{"ts": 1, "st', "[" * 100_000, "x" * 900_000, "7", '{"step": "3"}')
    run.train(1)
    with open(run.folder / name, "ab") as file:
        file.write(b'\xff\x00\n{"ts": 5, "step": 4')
    history = read(run.folder, read(run.folder))
    assert shown(history)["islands"][0]["series"]["step"] == [10, 20, 30]
    assert (history.damaged_lines(growing=True), history.damaged_lines(growing=False)) == (6, 7)


def test_rounds_that_a_restarted_syncer_has_lost_do_not_count(tmp_path):
    run = GeneratedRun(tmp_path, "run", 2)
    run.train(5)
    run.tape({"ts": run.time_of(6), "event": "run", "versions": [3]})
    document = shown(read(run.folder))
    assert [one["rolled_back"] for one in document["rounds"]["recent"]] == [0, 0, 0, 1, 1]
    assert document["rounds"]["commits"] == 3
    assert [(one["asked"], one["share"]) for one in document["islands"]] == [(3, 0.5)] * 2


def test_a_log_prob_mismatch_is_an_alert_until_it_has_passed(tmp_path):
    run = GeneratedRun(tmp_path, "run", 1)
    found = []
    for turn, mismatch in enumerate((0.01, 0.4, None, 0.02), 1):
        run.metrics(0, run.step(turn, rl={"mismatch": mismatch, "mismatch_limit": 0.05}))
        found.append([alert["message"] for alert in shown(read(run.folder))["alerts"]])
    assert [len(messages) for messages in found] == [0, 1, 1, 0]
    assert "differ by 0.4" in found[1][0] and "limit of 0.05" in found[1][0]


def test_a_mismatch_that_is_not_finite_is_an_alert(tmp_path):
    run = GeneratedRun(tmp_path, "run", 1)
    rl = {"mismatch": None, "mismatch_non_finite": True, "mismatch_limit": 0.05}
    run.metrics(0, run.step(1, rl=rl))
    assert [alert["code"] for alert in shown(read(run.folder))["alerts"]] == ["logprob_mismatch"]


def test_a_colocated_island_waits_only_while_it_does_not_generate(tmp_path):
    def state(ts, cause):
        return dict(ts=ts, event="rl_state", waiting_for=cause, generating=cause == "samples")

    run = GeneratedRun(tmp_path, "run", 1)
    run.metrics(0, state(1, "the store: 403"), state(4, "samples"), state(11, None))
    run.metrics(
        0, run.step(1, ts=12, rl={"wait_s": 10}), state(13, "samples"), state(15, "samples")
    )
    history = read(run.folder)
    values = shown(history)["islands"][0]["series"]["values"]
    assert (values["waited_s"], values["generated_s"]) == ([3], [7])
    assert history.islands[0].generating_since == 13
    for second, last in (("metric", "generating"), ("silent", "silent")):
        changes = [Change(0, "join"), Change(12, second), Change(13, "generates")]
        assert lane(changes, 20)[-1].state == last


def test_steps_repeat_after_a_snapshot_and_continue_without_one(tmp_path):
    run = GeneratedRun(tmp_path, "run", 1)
    lines = [run.step(turn, ts=ts) for ts, turn in enumerate((1, 2, 1, 2, 2), 1)]
    run.metrics(0, *lines[:4], {"ts": 4.5, "event": "resume", "tokens": 81920}, lines[4])
    series = shown(read(run.folder))["islands"][0]["series"]
    assert (series["step"], series["gaps"]) == ([10, 20, 30, 40, 40], [2, 4])


def test_a_pause_is_a_gap_and_ordinary_jitter_is_not(tmp_path):
    run = GeneratedRun(tmp_path, "run", 1)
    times = (0, 10, 22, 30, 55, 65, 400, 410, 420)
    run.metrics(0, *(run.step(turn, ts=ts) for turn, ts in enumerate(times, 1)))
    assert shown(read(run.folder))["islands"][0]["series"]["gaps"] == [6]


@pytest.mark.parametrize("gap_every", [3, 3000])
def test_a_long_series_keeps_its_mean_its_spikes_and_its_gaps(gap_every):
    series = Series(64)
    for i in range(1, 10_001):
        values = {"loss": i, "grad_norm": 99 if i == 4321 else 1, "waited_s": 0.5}
        series.add(Point(i - 1, i, i, i, values, gap=i % gap_every == 0))
    points = series.points
    assert 20 < len(points) <= 64 and points[-1].step == 10_000
    assert sum(p.values["loss"] * p.lines for p in points) == pytest.approx(sum(range(10_001)))
    assert max(p.values["grad_norm"] for p in points) == 99
    assert sum(p.values["waited_s"] for p in points) == 5000
    gaps = [point.since + 1 for point in points if point.gap]
    assert gaps == [3000, 6000, 9000] if gap_every == 3000 else len(gaps) > 20


def test_a_lane_follows_an_island_through_a_preemption_and_a_crash():
    story = "rent join reclaimed lost gone rent join exited intent lost join waits gone".split()
    spans = lane([Change(ts, what) for ts, what in enumerate(story)], 20)
    assert [(span.begin, span.state) for span in spans] == [
        (0, "booting"), (1, "training"), (2, "preempted"), (5, "booting"), (6, "training"),
        (7, "down"), (8, "booting"), (10, "training"), (11, "waiting"),
    ]  # fmt: skip
    assert spans[-1].end == 12


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["seat", "name", "alive", "reward", "components"]), inner)
    ),
    max_leaves=4,
)
EVENTS = "eval rl_eval sample resume rl_release rl_state metric round late join run checkpoint"
VALID = {
    "ts": 5, "step": 1, "seat": 0, "version": 1, "round": 1, "fragment": 0, "committed": True,
    "loss": 1, "reward": 1, "ok": False, "carried": [], "expected": [0], "responded": [0],
    "weights": [{"seat": 0, "weight": 1}], "data": {"step": 1}, "grad_norm": 1, "nan_steps": 0,
    "tokens": 1, "rl": None, "workers": [], "versions": [], "image": "", "launch": 0, "commit": 1,
    "reason": "", "dropped": [], "step_s": 1, "k": 1, "when": "during", "error": "",
}  # fmt: skip
LINES = st.builds(
    lambda event, changes: VALID | {"event": event} | changes,
    st.sampled_from([None, None, *EVENTS.split()]),
    st.dictionaries(st.sampled_from(sorted(VALID)), VALUES, max_size=2),
)


@pytest.mark.slow(reason="draws 200 random histories")
@seed(23)
@settings(max_examples=200, deadline=None, database=None)
@given(st.lists(LINES, max_size=8))
def test_no_line_breaks_the_page(events):
    with tempfile.TemporaryDirectory() as name:
        for file in ("events/syncer.jsonl", "islands/1/metrics.jsonl"):
            (Path(name) / file).parent.mkdir(parents=True)
            (Path(name) / file).write_text("".join(json.dumps(one) + "\n" for one in events))
        history = read(Path(name))
        for document in shown(history), shown(history.preview()):
            assert 0 <= document["damaged_lines"] <= 2 * len(events)
