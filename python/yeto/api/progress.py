# SPDX-License-Identifier: Apache-2.0
"""One line about a run, which is rewritten in a terminal or a notebook."""

import shutil
import sys
from typing import Any

from yeto.report.records import clock_text
from yeto.terminal import show_controls


class ProgressLine:
    """Elsewhere, as in a log file, it prints a line for each phase and percent."""

    def __init__(self) -> None:
        self._rewrites = sys.stderr.isatty() or "ipykernel" in sys.modules
        self._width = 0
        self._stage = ""
        self._problems: set[tuple[str, int | None]] = set()

    def show(self, status: dict[str, Any]) -> None:
        state = "FINISHED_EARLY" if status["finished_early"] else status["state"]
        stage = f"{status['name']}: {status['phase'] or state}"
        if status["progress"] is not None:
            stage += f" {int(100 * status['progress'] + 1e-6)}%"
        parts = [stage]
        if status["eta_s"]:
            parts.append(f"{clock_text(status['eta_s'])} left")
        if status["spent_usd"]:
            parts.append(f"${status['spent_usd']:.2f} spent")
        values = {"loss": status["loss"], "reward": status.get("rl", {}).get("reward")}
        values |= status.get("headline", {})
        parts += [f"{name} {value:.4f}" for name, value in values.items() if value is not None]
        line = show_controls(", ".join(parts))
        if self._rewrites:
            line = line[: shutil.get_terminal_size().columns - 1] if sys.stderr.isatty() else line
            print(f"\r{line:<{self._width}}", end="", file=sys.stderr, flush=True)
            self._width = len(line)
        elif stage != self._stage:
            print(line, file=sys.stderr)
        problems = {(one["code"], one["island"]): one["message"] for one in status["problems"]}
        for key, message in problems.items():
            if key not in self._problems:
                self.close()
                print(show_controls(f"problem: {message}"), file=sys.stderr)
        self._stage, self._problems = stage, set(problems)

    def close(self) -> None:
        if self._width:
            print(file=sys.stderr)
        self._width = 0
