# SPDX-License-Identifier: Apache-2.0
"""Joins a run's status and history into the JSON that the page draws."""

import time
from collections import defaultdict
from dataclasses import asdict

from yeto.report.dashboard import explain
from yeto.report.dashboard.history import History
from yeto.report.dashboard.island import IslandHistory
from yeto.report.dashboard.lanes import lane
from yeto.report.dashboard.native import Json
from yeto.report.dashboard.series import Series
from yeto.report.dashboard.tape import Change, Part

_EVALUATIONS_MAX, _SAMPLES_MAX, _RELEASES_MAX = 1000, 96, 100
_SILENT_STATES = ("SUSPECT", "UNKNOWN", "EXITED")


def run_document(overview: Json | None, history: History) -> Json:
    """Without an overview there are only event files, and the run's state is unknown."""
    known = overview or {}
    status, active, islands = known.get("status"), known.get("active", False), history.islands
    newest = max([history.tape.ts, *(one.ts for one in islands.values())])
    journal_end = max((entry["ts"] for entry in known.get("journal", ())), default=0)
    now = known.get("now", time.time())
    end = now if active else max(newest, journal_end)
    damaged = history.damaged_lines(active) + known.get("damaged_lines", 0)
    is_rl = bool(status and "rl" in status) or any(one.is_rl for one in islands.values())
    flags = known.get("flags", {})
    best = [one.best for one in islands.values() if one.best]
    choose = max if is_rl else min
    mode = "rl" if is_rl else flags.get("training-mode", "sft")
    return {
        "kind": "diffusion" if flags.get("model-kind") == "diffusion" else mode,
        "status": status,
        "active": active,
        "model": flags.get("model", "").rstrip("/").rpartition("/")[2],
        "settings": known.get("settings", []),
        "now": now,
        "end": end,
        "newest_event": newest or None,
        "damaged_lines": damaged,
        "alerts": [asdict(alert) for alert in explain.alerts(overview, history, damaged)],
        "waiting": asdict(explain.waiting(overview)) if overview else None,
        "projected_usd": explain.projected_usd(overview) if overview else None,
        "max_cost": float(flags["max-cost"]) if "max-cost" in flags else None,
        "machines": known.get("machines", []),
        "traffic": known.get("traffic", []),
        "islands": _islands(known, history, end),
        "evaluations": _events(islands, "evaluations", _EVALUATIONS_MAX),
        "best": asdict(choose(best, key=lambda one: one.value)) if best else None,
        "samples": _events(islands, "samples", _SAMPLES_MAX),
        "releases": _events(islands, "releases", _RELEASES_MAX),
        "rounds": {
            "commits": history.tape.commits,
            "reasons": history.tape.reasons.most_common(),
            "recent": [vars(one) for one in history.tape.rounds],
            "series": history.tape.series.columns(),
        },
    }


def _events(islands: dict[int, IslandHistory], name: str, count_max: int) -> list[Json]:
    """Of all islands in the order of time; evenly thinned, but with the first and the last."""
    found = [(seat, one) for seat, island in islands.items() for one in getattr(island, name)]
    found.sort(key=lambda pair: pair[1].ts)
    kept = found[: -1 : len(found) // count_max + 1] + found[-1:]
    return [{"island": seat, **vars(one)} for seat, one in kept]


def _islands(overview: Json, history: History, end: float) -> list[Json]:
    tape, islands = history.tape, history.islands
    statuses = {one["id"]: one for one in overview.get("status", {}).get("islands", ())}
    seats = {one.get("seat"): one for one in (overview.get("syncer") or {}).get("seats") or ()}
    workers = {name: one for island in islands.values() for name, one in island.workers.items()}
    journal, costs = defaultdict(list), defaultdict[int, float](float)
    for entry in overview.get("journal", ()):
        journal[entry["island"]].append(Change(entry["ts"], entry["what"], entry["reason"]))
    for machine in overview.get("machines", ()):
        if machine["usd"] is not None:
            costs[machine["island"]] += machine["usd"]
    rl = overview.get("status", {}).get("rl", {})
    trainers = rl.get("trainers") or [rl]
    all_weight = sum(part.weight for part in tape.parts.values())
    out = []
    for seat in sorted({*statuses, *islands, *tape.changes}):
        status, own, part = statuses.get(seat, {}), islands.get(seat), tape.parts.get(seat, Part())
        series = own.series if own else Series(0)
        if status.get("role") == "rollout":
            series = workers.get(f"island-{seat}", series)
        changes = [*journal[seat], *tape.changes.get(seat, ())]
        changes += [Change(point.ts, "metric") for point in series.points]
        if own and own.finished_at:
            changes.append(Change(own.finished_at, "waits"))
        elif own and seat < len(trainers) and trainers[seat].get("waiting_for"):
            since = own.generating_since
            changes.append(Change(since, "generates") if since else Change(own.ts, "waits"))
        if series.points and status.get("state") in _SILENT_STATES:
            changes.append(Change(series.points[-1].ts, "silent"))
        out.append(
            {
                "id": seat,
                "series": series.columns(),
                "lane": lane(changes, end),
                "tokens_per_s": None if own and own.finished_at else status.get("tokens_per_s"),
                "asked": part.asked,
                "merged": part.merged,
                "share": part.weight / all_weight if tape.commits and all_weight > 0 else None,
                "bytes_up": seats.get(seat, {}).get("bytes_pushed"),
                "bytes_down": seats.get(seat, {}).get("bytes_received"),
                "usd": costs.get(seat),
            }
        )
    return out


def remove_private_parts(document: Json) -> None:
    """Prompts, paths, hosts and error texts: a delivered result may be published."""
    document["settings"] = []
    for sample in document["samples"]:
        sample["prompt"] = ""
    own = ["damaged_lines"]
    if document["status"]:
        own += [one["code"] for one in document["status"]["problems"] if one.get("public")]
    else:
        own += ["non_finite", "gradient_spike", "logprob_mismatch"]
    document["alerts"] = [alert for alert in document["alerts"] if alert["code"] in own]
    for island in document["islands"]:
        island["lane"] = [span._replace(reason="") for span in island["lane"]]
    if status := document["status"]:
        status |= {"artifact": None, "error": None, "problems": [], "warnings": []}
        for island in status["islands"]:
            if island.get("queue"):
                document["waiting"]["detail"] = ""
            island |= dict.fromkeys(("name", "offer", "pid", "failure", "queue"))
        if "rl" in status:
            status["rl"] |= {"workers": [], "trainers": [], "waiting_for": None}
            document["waiting"]["headline"] = document["waiting"]["headline"].partition(":")[0]
