# SPDX-License-Identifier: Apache-2.0
"""Says in plain words what is wrong with a run, and what it waits for."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from yeto.report.dashboard.history import History
from yeto.report.dashboard.island import Anomaly
from yeto.report.dashboard.native import Json

_NAMED_MAX = 4
# After these, the syncer's last status says nothing about the present.
_NO_NEWS = ("head_silent", "syncer_silent", "syncer_restarting", "run_dead")
_EXIT_LIMIT = 8  # The problem ended_early names the limit.


@dataclass(frozen=True)
class Alert:
    code: str
    level: str  # error or warning
    message: str
    next: Sequence[str]  # What to do.


@dataclass(frozen=True)
class Waiting:
    headline: str
    detail: str = ""


def projected_usd(overview: Json) -> float | None:
    """What the run will have cost at its end, at the present price and pace."""
    status = overview["status"]
    spent, price, left = status["spent_usd"], status["usd_per_h"], status["eta_s"]
    if spent is None or price == 0:
        return spent
    return None if left is None or price is None else spent + price * left / 3600


def alerts(overview: Json | None, history: History, damaged: int) -> list[Alert]:
    """The problems of `yeto status`, and what the page could not read. Errors come first."""
    found = list(_of_status(overview) if overview else _of_event_files(history))
    if damaged:
        message = f"{_count(damaged, 'damaged event line')} skipped"
        advice = ["A crash or a full disk can tear a line. Training is not affected"]
        found.append(Alert("damaged_lines", "warning", message, advice))
    return sorted(found, key=lambda alert: alert.level)


def _of_status(overview: Json) -> Iterator[Alert]:
    status = overview["status"]
    if status["error"] and status["exit"] != _EXIT_LIMIT:
        advice = [f"To see the logs: yeto logs {status['name']} --tail 50"]
        level = "error" if status["state"] == "FAILED" else "warning"
        yield Alert("run_error", level, _sentence(status["error"]), advice)
    for problem in status["problems"]:
        level = problem.get("level", "error")
        advice = [step if step.startswith("yeto") else _sentence(step) for step in problem["next"]]
        yield Alert(problem["code"], level, _sentence(problem["message"]), advice)
    messages = {problem["message"] for problem in status["problems"]}
    for warning in status["warnings"]:
        if warning not in messages:
            yield Alert("unreadable", "warning", warning, [])


def _of_event_files(history: History) -> Iterator[Alert]:
    """Event files outside a run folder have no status that could list their problems."""
    if error := history.tape.checkpoint_error:
        advice = ["Check the space and permissions of the run's disk or checkpoint store"]
        yield Alert("checkpoint_failed", "error", f"The checkpoint fails: {error}", advice)
    islands = history.islands.items()
    if skipped := {seat: one.skipped for seat, one in islands if one.skipped}:
        seat, last = _newest(skipped)
        steps = _count(sum(one.count for one in skipped.values()), "step")
        message = (
            f"{steps} skipped because the loss or gradient was NaN or infinite, most recently "
            f"on island {seat} before step {last.step:,.0f}"
        )
        advice = ["If it repeats, lower --inner-lr or use --dtype fp32"]
        yield Alert("non_finite", "warning", message, advice)
    if spikes := {seat: one.spike for seat, one in islands if one.spike}:
        seat, last = _newest(spikes)
        count = sum(one.count for one in spikes.values())
        message = (
            f"Gradient spike on island {seat} at step {last.step:,.0f}: norm {last.value:.3g}, "
            f"usually {last.expected:.3g}" + (f" ({count:,} spikes so far)" if count > 1 else "")
        )
        advice = ["If the loss does not recover, lower --inner-lr or --clip, and check the data"]
        yield Alert("gradient_spike", "warning", message, advice)
    if mismatches := {seat: one.mismatch for seat, one in islands if one.mismatch}:
        seat, last = _newest(mismatches)
        message = (
            f"The engine's and the trainer's log-probs differ by {last.value:.3g} on island "
            f"{seat} in round {last.step:,.0f}, above the limit of {last.expected:.3g}"
        )
        advice = [
            "Check that the engine has the trainer's precision and sampling settings",
            "The run stops if the mismatch lasts and importance sampling does not correct it",
        ]
        yield Alert("logprob_mismatch", "warning", message, advice)


def waiting(overview: Json) -> Waiting:
    status, syncer = overview["status"], overview["syncer"] or {}
    if any(problem["code"] in _NO_NEWS for problem in status["problems"]):
        return Waiting("Unknown", "There is no recent news from the run")
    if not overview["active"]:
        return Waiting("Nothing", "Training has ended")
    if syncer.get("phase") in ("final", "ended"):
        return Waiting("Delivery", "Training has ended, and the result is being saved")
    if (rl := status.get("rl")) and rl["round"] is not None and not syncer.get("open_round"):
        if not rl["waiting_for"]:
            return Waiting("The trainer", f"It is training round {rl['round'] + 1}")
        detail = f"Round {rl['round'] + 1} has {_count(rl['buffer_groups'] or 0, 'group')} ready"
        return Waiting(_sentence(rl["waiting_for"]), detail)
    obstacle, open_round = syncer.get("waiting_for"), syncer.get("open_round")
    if open_round:
        detail = (
            f"The next {'step' if 'gradients' in status else 'merge'} has {open_round['accepted']} "
            f"of the {_count(open_round['needed'], 'update')} that it needs, "
            f"after {open_round['age_s']:.1f} s"
        )
        headline = _islands(open_round["awaited"]) if open_round["awaited"] else "The merge"
        return Waiting(headline, _sentence(obstacle) if obstacle else detail)
    if syncer.get("phase") not in ("training", "sweeping") or rl:
        starting = [one["id"] for one in status["islands"] if one["state"] != "RUNNING"]
        headline = f"{_islands(starting)} to start" if starting else "The first step"
        queues = [one["queue"] for one in status["islands"] if one.get("queue")]
        return Waiting(headline, _sentence("; ".join(queues[:_NAMED_MAX]) or obstacle or ""))
    if "checkpoint_step" in status:  # One island trains alone.
        if syncer["phase"] == "sweeping":
            return Waiting("The last checkpoint", "The island is uploading its state")
        saved = status["checkpoint_step"]
        return Waiting("Training steps", f"The checkpoint is at step {saved:,}" if saved else "")
    if obstacle in (None, "pacing"):
        return Waiting("Training steps", "The weights are merged after the sync interval")
    is_steps = syncer.get("waits_for_steps")
    return Waiting("Training steps" if is_steps else "The next merge", _sentence(obstacle))


def _islands(seats: Sequence[int]) -> str:
    if len(seats) > _NAMED_MAX:
        return f"{len(seats)} islands"
    return f"Island{'s' * (len(seats) > 1)} {', '.join(map(str, seats))}"


def _newest(anomalies: Mapping[int, Anomaly]) -> tuple[int, Anomaly]:
    return max(anomalies.items(), key=lambda item: item[1].ts)


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def _sentence(words: str) -> str:
    return words[:1].upper() + words[1:]
