# SPDX-License-Identifier: Apache-2.0
"""A handle on a run. All state is in the run's folder."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
import warnings
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Literal, Unpack

from yeto.api.command import Json, call, environment, error_of, explained, program
from yeto.api.progress import ProgressLine
from yeto.errors import YetoError
from yeto.report.dashboard.native import Native
from yeto.report.records import read_metrics, tape_parser
from yeto.terminal import show_controls

if TYPE_CHECKING:
    from yeto.api.keywords import ExportFlags, LogsFlags

_ACTIVE = ("PENDING", "RUNNING")
_LINE_IDENTITY = ("island", "ts", "event", "when", "step")


class Run:
    """An existing run, by its name or its folder. It stays this run if a later one takes the name.
    The constructor and all methods raise YetoError."""

    def __init__(self, name: str | os.PathLike[str], control_store: str | None = None) -> None:
        if not (given := os.path.expanduser(name)) or given.startswith("-"):
            raise YetoError("E_USAGE", f"{given!r} is not the name of a run")
        self.name: str = call("status", {"control_store": control_store}, given)["name"]
        self.folder = Path(Native(program()).overview(Path(given))["folder"]).absolute()

    def __repr__(self) -> str:
        return f"yeto.Run({str(self.folder)!r})"

    def __fspath__(self) -> str:
        """Lets keywords such as `against` and `resume_run` take a run."""
        return str(self.folder)

    def status(self) -> Json:
        """What `yeto status -o json` prints. `artifact` is where the result was delivered."""
        return call("status", {}, str(self.folder))

    def wait(self, timeout: float | None = None, progress: bool = True) -> Json:
        """Returns the status once the run has delivered its result, also after a stop or a limit.
        Any other end raises E_RUN_FAILED. After `timeout` seconds it raises E_TIMEOUT; neither that
        nor an interrupt stops the run."""
        with explained():
            try:
                return self._delivered(self._follow(timeout, progress))
            except KeyboardInterrupt as interrupt:
                interrupt.add_note(f"The run continues. To end it: {self!r}.stop()")
                raise

    def logs(self, **flags: Unpack[LogsFlags]) -> str:
        """The lines so far, each after the name of the process that wrote it."""
        lines = []
        for one in call("logs", flags, str(self.folder)):
            source = one["stream"] if one["island"] is None else f"island {one['island']}"
            lines.append(" ".join(filter(None, [source, "|", one["time"], one["text"]])))
        return show_controls("\n".join(lines))

    def metrics(self) -> list[Json]:
        """What the islands have reported so far, oldest first, each with its `island`. A training
        step has no `event`, and an evaluation has the event "eval", or "rl_eval" in RL. Its `when`
        is "before", "during" or "after" training."""
        native = Native(program())
        if (overview := native.overview(self.folder))["heard"] is not None and overview["active"]:
            native.refresh(self.folder)
        # The final evaluation comes after the syncer's end, so only an island's own file has it.
        unique: dict[tuple[object, ...], Json] = {}
        for path in sorted(self.folder.glob("islands/[0-9]*/metrics.jsonl")):
            island = int(path.parent.name)
            for one in read_metrics(path):
                one.setdefault("island", island)
                unique[tuple(map(one.get, _LINE_IDENTITY))] = one
        # Each time is skipped only once, since the tape may have more lines with it.
        known = {identity[:2]: True for identity in unique}
        parse = tape_parser(lambda *island_and_time: known.pop(island_and_time, False))
        for sent in read_metrics(self.folder / "events" / "syncer.jsonl", parse):
            if sent.get("event") == "metric" and sent["data"]:
                one = {"island": sent["seat"], **sent["data"]}
                unique.setdefault(tuple(map(one.get, _LINE_IDENTITY)), one)
        return sorted(unique.values(), key=lambda one: one.get("ts", 0))

    def stop(self, mode: Literal["finish", "now", "no-relaunch"] = "finish") -> None:
        """Asks the run to end and deliver its result, which `wait` then waits for."""
        call("stop-run", {"mode": mode}, str(self.folder))

    def down(self) -> None:
        """Terminates all processes and machines, without asking and without a result."""
        call("down", {"yes": True}, str(self.folder))

    def export(
        self, out: str | os.PathLike[str] | None = None, **flags: Unpack[ExportFlags]
    ) -> Json:
        """Exports the weights during or after the run, and returns the report of `yeto export`."""
        return call("export", {"out": out, **flags}, str(self.folder))

    def _watch(self) -> Generator[Json, None, None]:
        """Until the run is over, or none of its processes is left."""
        words = [program(), "status", str(self.folder), "--watch", "-o", "jsonl"]
        with subprocess.Popen(
            words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment()
        ) as child:
            try:
                for status in map(json.loads, child.stdout or ()):
                    if "errors" in status:
                        raise error_of(status["errors"], child.wait())
                    yield status
            finally:
                child.terminate()

    def _follow(self, timeout: float | None, progress: bool) -> Json:
        begin = time.monotonic()
        with closing(self._watch()) as updates, closing(ProgressLine()) as line:
            for status in updates:
                if progress:
                    line.show(status)
                if status["state"] not in _ACTIVE or status["phase"] == "KEPT":
                    return status
                if timeout is not None and time.monotonic() - begin >= timeout:
                    what = f"run {self.name} is still active after {timeout:g} s"
                    raise YetoError("E_TIMEOUT", what, hint="wait again, or call stop()")
        return self.status()

    def _delivered(self, status: Json) -> Json:
        is_kept = status["phase"] == "KEPT" and not status["error"]
        if status["artifact"] and (status["state"] in ("SUCCEEDED", "STOPPED") or is_kept):
            for problem in status["problems"]:
                if problem["code"] == "result_behind":
                    warnings.warn(f"run {self.name}: {problem['message']}", stacklevel=3)
            return status
        problems = status["problems"]
        failed = [one for one in problems if one["code"] == "island_failed"]
        if failed:  # The run's own error says only that it has too few islands left.
            cause = failed[0]["message"]
            hints = [*self._island_hint(failed[0]["island"]), *failed[0]["next"]]
            # To resume helps only a run that has trained.
            problems = [one for one in problems if one["code"] in ("no_result", "not_delivered")]
        else:
            causes = [status["error"], *(one["message"] for one in problems)]
            cause = "; ".join(dict.fromkeys(filter(None, causes)))
            hints = []
        hints += [step for one in problems for step in one["next"]]
        raise YetoError(
            "E_RUN_FAILED",
            show_controls(f"run {self.name} is {status['phase'] or status['state']}. {cause}"),
            str(self.folder),
            "; ".join(dict.fromkeys(hints)) or "see logs()",
            status["exit"],
        )

    def _island_hint(self, island: int) -> list[str]:
        """The hint of the island's last error, if that has one."""
        _, found, last_error = self.logs(island=island, tail=10).rpartition("error[")
        return re.findall(r" hint: (.*)", last_error) if found else []
