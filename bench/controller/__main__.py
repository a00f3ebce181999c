# SPDX-License-Identifier: Apache-2.0
"""The share of one core that a controller takes for 256 islands.

Controller, relay, syncer and node daemons are real, and each daemon beats once a second over TLS.
Their learners only sleep, so the syncer's status, which the controller reads, has no members.
"""

import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

from bench.figures import Figure, print_figure

FLEET = ",".join(["64*local:1xcpu|local:2xcpu"] * 4)  # with a choice each is behind a node daemon
PYTHON = """#!/bin/sh
case "$*" in *--check* | *yeto.wheel*) echo {} ;; *) exec sleep 3600 ;; esac
"""
TIMES, SECONDS, PATIENCE_S = 5, 4, 600


def cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def measure(run: Path) -> list[float]:
    end = time.monotonic() + PATIENCE_S
    while (run / "state.json").read_text().count('"SETUP"') < 256:
        if time.monotonic() > end:
            raise SystemExit("not all nodes have enrolled")
        time.sleep(1)
    pid, out = json.loads((run / "controller.json").read_text())["pid"], []
    for _ in range(TIMES):
        before = cpu_seconds(pid)
        time.sleep(SECONDS)
        out.append(100 * (cpu_seconds(pid) - before) / SECONDS)
    return out


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        (home / "python").write_text(PYTHON)
        (home / "python").chmod(0o700)
        (home / "rows.jsonl").write_text('{"text": "a"}\n')
        env = dict(
            os.environ, YETO_HOME=folder, YETO_RUNS_DIR=folder, YETO_PYTHON=f"{folder}/python"
        )

        def yeto(*words: str) -> None:
            subprocess.check_output([os.environ["YETO_BIN"], *words], env=env, cwd=home)

        yeto("launch", "--gpu", FLEET, "--model=org/name", "--data=rows.jsonl")
        try:
            print_figure(Figure("controller/cpu_256_islands", "%", limit=5), measure(home / "yeto"))
        finally:
            yeto("down", "yeto")


if __name__ == "__main__":
    main()
