# SPDX-License-Identifier: Apache-2.0
"""Stops runs and moves their files, for tests that resume them."""

import json
from pathlib import Path

from shared.runs.cli_fakes import is_alive
from shared.runs.islands import Islands, RunOf


def succeed(yeto: Islands, *words: object) -> str:
    done = yeto(*map(str, words))
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def stop(run: RunOf) -> None:
    succeed(run.islands, "stop-run", run.name, "--timeout", "120")
    run.expect_end("STOPPED")
    if pid := run.json("controller.json").get("pid"):  # A remote head keeps that file.
        run.until(lambda: not is_alive(pid), "the controller's exit")


def use_home(yeto: Islands, name: str) -> None:
    yeto.home = yeto.folder / name
    yeto.env["YETO_HOME"] = str(yeto.home)


def move_inputs(yeto: Islands, *names: str) -> list[Path]:
    (yeto.folder / "new place").mkdir()
    return [(yeto.folder / one).rename(yeto.folder / "new place" / f"my-{one}") for one in names]


# Each step is told, so that none can be made twice unseen.
ENDLESS = ("--epochs", "100000", "--min-round-ms", "200", "--log-every", "1")


def steps_of(run: RunOf, seat: int) -> list[dict[str, float]]:
    lines = (run.folder / "islands" / str(seat) / "metrics.jsonl").read_text().split("\n")[:-1]
    return [row for row in map(json.loads, lines) if "step" in row and "event" not in row]
