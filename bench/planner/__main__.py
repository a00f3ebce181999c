# SPDX-License-Identifier: Apache-2.0
"""How long a person waits for `yeto shape --offline`, and for `yeto status` of 1,000 runs."""

import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

from bench.figures import Figure, print_figure

RUNS = 1000
TIMES = 7
TARGETS = {
    "budget": "--budget=50",
    "flops": "--flops=5000",
    "tokens": "--tokens=1B",
    "small_job": "--budget=50 --tokens=10M",
}


def yeto(home: Path, *words: str) -> str:
    env = dict(os.environ, YETO_HOME=str(home), YETO_RUNS_DIR=str(home), HF_HUB_CACHE=str(home))
    return subprocess.check_output([os.environ["YETO_BIN"], *words], env=env, text=True)


def measure(figure: Figure, home: Path, *words: str) -> None:
    values = []
    for _ in range(TIMES):
        begin = time.perf_counter()
        yeto(home, *words)
        values.append(1000 * (time.perf_counter() - begin))
    print_figure(figure, values)


def write_runs(home: Path) -> None:
    """Finished ones, with as many flags as a launch records."""
    schema = json.loads(yeto(home, "launch", "--schema"))["properties"]
    flags = {
        name: {"value": row["default"], "text": str(row["default"]), "origin": "default"}
        for name, row in schema.items()
        if "default" in row
    }
    record = {
        "schema": "yeto.run/1", "versions": {}, "flags": flags, "created_at": time.time(),
        "islands": [{"slot": "local:1x1xcpu"}] * 2,
        "programs": dict.fromkeys(("syncer", "learner", "finish", "plot"), ["true"]),
    }  # fmt: skip
    islands = [{"id": seat, "state": "DONE"} for seat in range(2)]
    state = {"schema": "yeto.state/1", "state": "SUCCEEDED", "islands": islands, "syncer": {}}
    for number in range(RUNS):
        folder = home / f"run{number}.{number:06}"
        folder.mkdir()
        names = {"name": f"run{number}", "run_id": f"{number:026}"}
        (folder / "run.json").write_text(json.dumps(record | names, indent=2))
        (folder / "state.json").write_text(json.dumps(state | names, indent=2))


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        for name, target in TARGETS.items():
            figure = Figure(
                f"planner/shape_{name}", "ms", limit=400 if name == "small_job" else 200
            )
            measure(figure, home, "shape", "--offline", "--model=llama31-8b", *target.split())
        write_runs(home)
        line = ["status", "--all", "-o", "json"]
        if [run["state"] for run in json.loads(yeto(home, *line))] != ["SUCCEEDED"] * RUNS:
            raise SystemExit("yeto status does not show the runs as they were written")
        measure(Figure("planner/status_1000", "ms", limit=300), home, *line)


if __name__ == "__main__":
    main()
