# SPDX-License-Identifier: Apache-2.0
"""Reads the events of a run, and stops it."""

import json

from shared.runs.islands import Islands, RunOf


def events(run: RunOf, seat: int, name: str | None) -> list[dict]:
    lines = (run.folder / "islands" / str(seat) / "metrics.jsonl").read_text().split("\n")[:-1]
    return [row for row in map(json.loads, lines) if row.get("event") == name]


def stop(islands: Islands, run: RunOf) -> None:
    done = islands("stop-run", run.name, "--timeout", "120")
    assert done.returncode == 0, done.stdout + done.stderr
    run.expect_end("STOPPED")
