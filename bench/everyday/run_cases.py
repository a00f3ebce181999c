# SPDX-License-Identifier: Apache-2.0
"""Looking at runs. A long one has eight islands that each log a step every 20 seconds."""

import json
from collections import defaultdict, deque
from collections.abc import Callable
from pathlib import Path

from shared.generated_run import GeneratedRun

from bench.everyday.harness import Costs, Work, case
from bench.everyday.inputs import read_lines

_STEPS = (500, 5_000)  # 2.8 and 28 hours.


def _run(work: Work, steps: int, islands: int = 8, name: str = "long") -> Path:
    run = GeneratedRun(work.folder / "runs", name, islands, steps)
    run.train(steps)
    for island in run.seats:
        lines = (f"2027-01-01T00:00:00.000Z step {n} " + "loss 1.2345 " * 8 for n in range(steps))
        run.append(f"logs/learner/{island}-a0.log", *lines)
    return run.folder


def parse_tape(run: Path) -> None:
    """The tape has each round and each line of metrics once."""
    deque(read_lines(run / "events" / "syncer.jsonl"), maxlen=0)


def plot_tape(run: Path) -> None:
    from matplotlib.figure import Figure

    curves = defaultdict(list)
    for event in read_lines(run / "events" / "syncer.jsonl"):
        if event["event"] == "metric":
            curves[event["seat"]].append([event["data"][key] for key in ("step", "loss", "lr")])
    figure = Figure(figsize=(12, 7))
    top, bottom = figure.subplots(2)
    for steps, losses, rates in (zip(*points, strict=True) for points in curves.values()):
        top.plot(steps, losses)
        bottom.plot(steps, rates)
    figure.savefig("plain.png", dpi=120)


@case(*_STEPS)
def plot(work: Work, steps: int) -> Costs:
    run = _run(work, steps)
    return work.yeto("plot", run), work.python(plot_tape, run)


@case(*_STEPS)
def dashboard_export(work: Work, steps: int) -> Costs:
    run = _run(work, steps)
    return work.yeto("dashboard", "export", run, "--out=run.html"), work.python(parse_tape, run)


def run_method(run: Path, name: str) -> Callable[[], object]:
    import yeto

    return getattr(yeto.Run(run), name)


def parse_metrics(run: Path) -> list[object]:
    return [line for path in run.glob("islands/*/metrics.jsonl") for line in read_lines(path)]


@case(*_STEPS)
def run_metrics(work: Work, steps: int) -> Costs:
    run = _run(work, steps)
    (run / "far" / "heard").unlink()  # Otherwise it first asks the head node for newer lines.
    return work.python(run_method, run, "metrics"), work.python(parse_metrics, run)


def sort_logs(run: Path) -> str:
    logs = run.glob("logs/*/*.log")
    return "\n".join(sorted(line for path in logs for line in path.read_text().splitlines()))


@case(*_STEPS)
def run_logs(work: Work, steps: int) -> Costs:
    run = _run(work, steps)
    return work.python(run_method, run, "logs"), work.python(sort_logs, run)


@case(*_STEPS)
def logs(work: Work, steps: int) -> Costs:
    run = _run(work, steps)
    return work.yeto("logs", run), work.python(sort_logs, run)


@case(*_STEPS)
def status(work: Work, steps: int) -> Costs:
    return work.yeto("status", _run(work, steps)), None


def parse_states(runs: Path) -> list[object]:
    return [json.loads(path.read_bytes()) for path in runs.glob("*/*.json")]


def _list(work: Work, count: int, *words: str) -> Costs:
    for number in range(count):
        _run(work, steps=10, islands=2, name=f"run{number}")
    return work.yeto(*words), work.python(parse_states, work.folder / "runs")


@case(100, 1_000)
def status_all(work: Work, count: int) -> Costs:
    return _list(work, count, "status", "--all")


@case(100, 1_000)
def dashboard_list(work: Work, count: int) -> Costs:
    return _list(work, count, "_view")  # What the dashboard's server asks for its list of runs.
