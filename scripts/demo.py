# SPDX-License-Identifier: Apache-2.0
"""The demo: two islands on this machine teach a small model to route customer messages.

    make demo

Starts an ordinary run with `yeto launch`, follows it with `yeto status -o json`, and compares the
adapter with its base on held-out messages with `yeto eval`. Fails if the run fails, or if the
accuracy does not rise clearly. The messages and their labels are model-written.
Nothing here is known to the product: each step is a command that a user could type.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from typing import Any

import demo_model

ROOT = Path(__file__).resolve().parent.parent
ROWS = ROOT / "examples" / "data" / "routing.jsonl"
HELD_OUT = ROWS.with_name("routing_heldout.jsonl")
# There are four labels, so guessing one gets 25 %.
ACCURACY_MIN, GAIN_MIN = 0.70, 0.30
NAME_TAKEN = 73
TERMINAL = ("SUCCEEDED", "STOPPED", "FAILED", "DOWN")
POLL_SECONDS = 1.0
LINE_SECONDS = 5.0
# A status that cannot be read now and then is no failure of the run.
FAILED_POLLS_MAX = 20

Details = Callable[[dict[str, Any]], str]  # What a progress line says about a status.


class DemoError(Exception):
    """The demo cannot go on or did not show what it should; the text is for the user."""


def yeto_program() -> str:
    return os.environ.get("YETO_BIN") or str(ROOT / ".venv" / "bin" / "yeto")


def shown(path: Path | str) -> str:
    """A path as the user would type it from here."""
    try:
        return os.path.relpath(path, Path.cwd()) if Path(path).is_relative_to(ROOT) else str(path)
    except ValueError:
        return str(path)


def launch(flags: list[str], prefix: str) -> tuple[str, Path]:
    """Starts the run under the first free name. Returns the name and the output folder."""
    stamp = time.strftime("%Y%m%d-%H%M%S")
    names = [prefix, *(f"{prefix}{number}" for number in range(2, 10))]
    for name in names:
        output = ROOT / "demo-out" / f"{name}-{stamp}"
        command = [yeto_program(), "launch", *flags]
        command += ["--cluster-prefix", name, "--output", str(output)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode == NAME_TAKEN:
            print(f"demo: the name {name} is taken by a run that is alive; trying the next one")
            continue
        if done.returncode != 0:
            raise DemoError(f"yeto launch ended with {done.returncode}\n{done.stdout}{done.stderr}")
        print(f"$ {shlex.join(shown(word) for word in command)}\n{done.stdout.rstrip()}\n")
        return name, output
    raise DemoError(f"all names from {names[0]} to {names[-1]} are taken; end one with yeto down")


def read_status(name: str) -> dict[str, Any] | None:
    done = subprocess.run(
        [yeto_program(), "status", name, "-o", "json"], capture_output=True, text=True, check=False
    )
    try:
        status = json.loads(done.stdout)
    except ValueError:
        return None
    return status if done.returncode == 0 and isinstance(status, dict) else None


def number(value: float | int | None, form: str = "{:,.0f}") -> str:
    return "unknown" if value is None else form.format(value)


def clock(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02d}"


def loss_and_speed(status: dict[str, Any]) -> str:
    speed = f"{number(status.get('tokens_per_s'))} tokens/s"
    if "images_per_s" in status:
        speed = f"{number(status['images_per_s'], '{:.1f}')} images/s"
    return f"loss {number(status.get('loss'), '{:.3f}')}  {speed}"


def progress_line(
    status: dict[str, Any], seconds: float, width: int = 20, details: Details = loss_and_speed
) -> str:
    share, left = status.get("progress") or 0.0, status.get("eta_s")
    bar = "#" * round(share * width)
    islands = " ".join(
        f"{island.get('id')}:{str(island.get('state', 'unknown')).lower()}"
        for island in status.get("islands", [])
    )
    return (
        f"[{bar:-<{width}}] {int(100 * share):3}%  {clock(seconds)}"
        f"{'' if left is None else f', {clock(left)} left'}  "
        f"{details(status)}  islands {islands}"
    )


class Progress:
    """One redrawn line on a terminal, a line every few seconds elsewhere."""

    def __init__(self, details: Details) -> None:
        self.details = details
        self.terminal = sys.stdout.isatty()
        self.begin = time.monotonic()
        self.last_line = -LINE_SECONDS

    def show(self, status: dict[str, Any]) -> None:
        now = time.monotonic() - self.begin
        line = progress_line(status, now, details=self.details)
        if self.terminal:
            room = shutil.get_terminal_size().columns - 1
            print(f"\r{line[:room]:<{room}}", end="", flush=True)
        elif now - self.last_line >= LINE_SECONDS or status.get("state") in TERMINAL:
            self.last_line = now
            print(line, flush=True)

    def end(self) -> None:
        if self.terminal:
            print()


def follow(name: str, details: Details) -> dict[str, Any]:
    """Polls the status until the run has ended; returns the last one."""
    progress, failed_polls = Progress(details), 0
    while True:
        status = read_status(name)
        failed_polls = failed_polls + 1 if status is None else 0
        if failed_polls > FAILED_POLLS_MAX:
            raise DemoError(f"`yeto status {name}` gives no answer any more")
        if status is not None:
            progress.show(status)
            if status.get("state") in TERMINAL:
                progress.end()
                return status
        time.sleep(POLL_SECONDS)


def evaluate(name: str, output: Path, metric: str, flags: list[str]) -> tuple[float, float]:
    """Shows the report of `yeto eval`, and returns the metric before and after training."""
    answers = output.with_name(f"{output.name}-answers.jsonl")
    command = [yeto_program(), "eval", name, *flags, "--out", str(answers)]
    print(f"\n$ {shlex.join(map(shown, command))}", flush=True)
    if code := subprocess.run(command, check=False).returncode:
        raise DemoError(f"yeto eval ended with {code}")
    rows = [json.loads(line)["answers"] for line in answers.read_text().splitlines()]
    before, after = ([one[metric] for row in rows for one in row[by]] for by in ("base", "result"))
    return fmean(before), fmean(after)


def megabytes(value: float | None) -> str:
    return "unknown" if value is None else f"{value / 1e6:.1f} MB"


def run_lines(summary: dict[str, Any]) -> list[str]:
    lines = [
        f"Training       {number(summary.get('train_seconds'))} s, "
        f"{number(summary.get('tokens'))} tokens, {number(summary.get('commits'))} commits",
    ]
    for island in summary.get("islands", []):
        lines.append(
            f"  island {island.get('id')}     {number(island.get('tokens'))} tokens, "
            f"{number(island.get('pushes'))} pushes, {megabytes(island.get('bytes_pushed'))} "
            f"pushed, {megabytes(island.get('bytes_received'))} received"
        )
    return [*lines, ""]


def run_folder(name: str) -> Path:
    """Where the product keeps the newest run of that name (docs/formats/run_folder.md)."""
    home = os.environ.get("YETO_HOME") or str(Path.home() / ".yeto")
    runs = os.environ.get("YETO_RUNS_DIR") or str(Path(home) / "runs")
    return (Path(runs) / name).resolve()


def files(name: str, output: Path) -> list[str]:
    """Where everything lies; only what exists is named."""
    places = [
        ("adapter", output),
        ("summary", output / "summary.json"),
        ("loss plot", output / "loss.png"),
        ("", output / "loss.html"),
        ("tape", run_folder(name) / "events" / "syncer.jsonl"),
    ]
    return [f"{what:<15}{shown(path)}" for what, path in places if path.exists()]


def await_success(name: str, details: Details) -> None:
    try:
        status = follow(name, details)
    except KeyboardInterrupt:
        yeto = shown(yeto_program())
        print(
            f"\nThe run goes on. Follow it:  {yeto} status {name}   or  {yeto} logs {name} -f\n"
            f"Finish it, keep the result:  {yeto} stop-run {name}\n"
            f"End it:                      {yeto} down {name}"
        )
        raise
    if status.get("state") != "SUCCEEDED":
        yeto = shown(yeto_program())
        raise DemoError(
            f"the run ended as {status.get('state')} (exit {status.get('exit')}); "
            f"read why: {yeto} logs {name} --tail 40"
        )


def run_demo() -> None:
    model = demo_model.fetch()
    flags = ["--gpu", "local:1xcpu,local:1xcpu", "--model", str(model), "--data", str(ROWS)]
    name, output = launch(flags, "demo")
    await_success(name, loss_and_speed)
    try:
        summary = json.loads((output / "summary.json").read_text())
    except (OSError, ValueError) as error:
        raise DemoError(f"the run delivered no readable summary: {error}") from error
    flags = ["--data", str(HELD_OUT), "--max-new-tokens", "8"]
    before, after = evaluate(name, output, "exact_match", flags)
    print(f"\nAccuracy       {before:.0%} → {after:.0%}  (exact answers to held-out messages)")
    print("\n".join(run_lines(summary) + files(name, output)))
    system = json.loads(HELD_OUT.read_text().splitlines()[0])["messages"][0]["content"]
    chat = [shown(yeto_program()), "chat", name, "--compare", "--system", system]
    print(f"talk to it     {shlex.join(chat)}")
    if after < max(ACCURACY_MIN, before + GAIN_MIN):
        raise DemoError(
            f"the accuracy went from {before:.0%} to {after:.0%}; expected at least "
            f"{ACCURACY_MIN:.0%}, and {100 * GAIN_MIN:.0f} points more than before"
        )


def main(run: Callable[[], None] = run_demo) -> int:
    os.chdir(ROOT)
    try:
        run()
    except DemoError as error:
        print(f"\ndemo: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
