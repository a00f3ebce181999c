# SPDX-License-Identifier: Apache-2.0
"""Asks the `yeto` executable about runs, so that the page's figures are those of `yeto status`."""

import json
import subprocess
import sys
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.report.dashboard.lines import text

Json = dict[str, Any]

_SCHEMA = "yeto.view/1"
_TIMEOUT_S = 120
_LOG_LINE_LENGTH_MAX = 500


@dataclass(frozen=True)
class Native:
    """The methods block, and raise YetoError if the program fails."""

    program: str

    def runs(self) -> list[Json]:
        """The recent runs of this machine, each with `folder` and `status`."""
        runs: list[Json] = self._view()["runs"]
        return runs

    def overview(self, folder: Path) -> Json:
        """See fleet/view/overview.h."""
        return self._view(str(folder))

    def compare(self, folders: Sequence[Path]) -> Json:
        """What `yeto compare -o json` prints. It asks no other machine."""
        return self._view("--compare", *map(str, folders), schema="yeto.compare/1")

    def logs(self, folder: Path, count: int, *only: str) -> dict[str, list[str]]:
        """The last lines of "controller", "syncer" and each island, whose key is its number.
        `only` is the number of one island, or "none" for the logs of no island."""
        found: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=count))
        for line in _run([self.program, "_view", str(folder), str(count), *only]).splitlines():
            one = json.loads(line)
            source = one["stream"] if one["island"] is None else str(one["island"])
            time = f"{one['time'][11:19]} " if one["time"] else ""
            found[source].append(time + text(one["text"], _LOG_LINE_LENGTH_MAX))
        return {source: list(lines) for source, lines in found.items()}

    def refresh(self, folder: Path) -> None:
        """Updates the folder of a run that is on a head node or in a control store."""
        _run([self.program, "dashboard", "mirror", str(folder), "--once"])

    def _view(self, *arguments: str, schema: str = _SCHEMA) -> Json:
        try:
            answer: Json = json.loads(_run([self.program, "_view", *arguments]))
        except ValueError:
            answer = {}
        if answer.get("schema") != schema:
            what = "the yeto executable and its Python package are of different versions"
            raise YetoError("E_SETUP", what, self.program, "install Yeto again")
        return answer


def recent_rollouts(folder: Path, overview: Json) -> Json:
    """{"rollouts": [...]}, or {"error": text}. The tokenizer is loaded in another process, which
    keeps the server small."""
    status, flags = overview["status"], overview["flags"]
    trainers = sum(island.get("role") == "trainer" for island in status["islands"])
    words = [sys.executable, "-m", "yeto.rl.commands", "recent", f"--run-dir={folder}"]
    words += [f"--run-id={status['run_id']}", f"--model={flags.get('model', '')}"]
    words += [f"--trainers={trainers}"]
    words += [f"--store={flags['rl-store']}"] if "rl-store" in flags else []
    try:
        return {"rollouts": json.loads(_run(words), parse_constant=lambda _: None)}
    except (YetoError, ValueError) as error:
        return {"error": str(error)}


def _run(words: list[str]) -> bytes:
    try:
        done = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, timeout=_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise YetoError("E_IO", f"cannot read the run: {error}") from None
    if done.returncode != 0:
        lines = done.stderr.decode(errors="replace").strip().splitlines() or ["it gave no reason"]
        cause = next((line for line in lines if line.startswith("error[")), lines[-1])
        raise YetoError("E_IO", text(cause.split("]: ", 1)[-1]))
    return done.stdout
