# SPDX-License-Identifier: Apache-2.0
"""The dashboard as one file. A page raises YetoError (E_SETUP) without Chart.js."""

import json
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from yeto.errors import YetoError
from yeto.executable import find_executable
from yeto.report.dashboard.document import remove_private_parts, run_document
from yeto.report.dashboard.history import History, metrics_files
from yeto.report.dashboard.images import embed_images
from yeto.report.dashboard.native import Json, Native, recent_rollouts
from yeto.report.dashboard.page import chart_library, render

_LOG_LINES_OF_RUN, _LOG_LINES_MAX = 4000, 300


def export_page(native: Native, folders: Sequence[Path]) -> str:
    """Of the first run, with its logs, rollouts and images. The others are compared with it."""
    chart_library()  # Fails before a long read.
    documents = []
    for folder in folders:
        overview = native.overview(folder)
        count = len(overview["status"]["islands"])
        history = _read(folder / "events" / "syncer.jsonl", metrics_files(folder), count)
        documents.append(document := run_document(overview, history))
        if len(documents) == 1:
            lines = min(_LOG_LINES_MAX, _LOG_LINES_OF_RUN // (count + 2) + 1)
            document["logs"] = native.logs(folder, lines)
            embed_images(document, folder)
            if document["kind"] == "rl":
                document["rollouts"] = recent_rollouts(folder, overview)
    comparison = native.compare(folders) if len(folders) > 1 else None
    return render({"runs": documents, "comparison": comparison}).html


def result_document(tape: Path | None, metrics: Mapping[int, Path], summary: Path) -> Json:
    """For a result's page and image. It has no logs, rollouts, paths or host names, because it is
    delivered with the result. Files outside a run folder give only their curves and rounds.
    `summary` is the summary.json of a result that is being delivered."""
    folder = tape.resolve().parent.parent if tape else None
    overview: Json | None = None
    if folder and (folder / "run.json").is_file() and (program := find_executable()):
        with suppress(YetoError):
            overview = Native(str(program)).overview(folder)
    if overview and overview["status"]["phase"] == "DELIVERING":
        overview["active"] = False  # Whoever opens the file does so after the end.
    if overview and overview["status"]["exit"] is None:
        with suppress(OSError, ValueError, KeyError):  # Only the summary knows how the run ends.
            ended = json.loads(summary.read_bytes())
            if ended["run_id"] == overview["status"]["run_id"]:
                overview["status"]["problems"] = ended["problems"]
                overview["status"]["delivered_best"] = ended["delivered_best"]
    document = run_document(overview, _read(tape, metrics, len(metrics)))
    remove_private_parts(document)
    if folder:
        embed_images(document, folder)
    return document


def _read(tape: Path | None, metrics: Mapping[int, Path], island_count: int) -> History:
    history = History(tape, island_count)
    history.follow(metrics)
    deque(history.read(), maxlen=0)
    return history
