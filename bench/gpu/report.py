# SPDX-License-Identifier: Apache-2.0
"""From the results of a job's arms to its figure."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Mapping

from bench.figures import Figure
from bench.gpu.arm import Result
from bench.gpu.jobs import ARMS, Job

_LOSS_TOLERANCE = 0.05
_PARAMETERS_TOLERANCE = 0.01


def tokens_per_s(job: Job, result: Result) -> float:
    return sum(result.tokens[job.warmup_steps :]) / sum(result.seconds[job.warmup_steps :])


def describe(job: Job, result: Result) -> str:
    """One arm's measurements, beside the plan's estimates if it has them."""
    if result.error:
        return f"{'unsupported' if result.is_unsupported else 'FAILED'}: {result.error}"
    parts = []
    if not job.measures_memory:
        planned = result.planned_tokens_per_s
        parts.append(f"{tokens_per_s(job, result):,.0f} tokens/s")
        parts[-1] += f" (planned {planned:,.0f})" if planned else ""
    if result.peak_bytes:
        parts.append(f"{result.peak_bytes / 1e9:.1f} GB")
        parts[-1] += f" (planned {result.planned_bytes / 1e9:.1f})" if result.planned_bytes else ""
    parts.append(f"first loss {result.losses[0]:.4f}")
    parts += [f"{part}: {kernel}" for part, kernel in result.kernels.items()]
    return ", ".join(parts) + "".join(f"\n    {warning}" for warning in result.warnings)


def disagreements(results: Mapping[str, Result]) -> list[str]:
    """Signs that the arms that finished did not all train the same job."""
    finished = {name: result for name, result in results.items() if result.error is None}
    found = [
        f"{name} has a loss that is not finite"
        for name, result in finished.items()
        if not all(map(math.isfinite, result.losses))
    ]
    if not finished:
        return found
    name, first = finished.popitem()
    for other, result in finished.items():
        if result.tokens != first.tokens:
            found.append(f"{other} and {name} trained different numbers of tokens")
        if abs(result.losses[0] - first.losses[0]) > _LOSS_TOLERANCE:
            found.append(f"{other} and {name} have different first losses")
        counts = result.trained_parameters or 0, first.trained_parameters or 0
        if not math.isclose(*counts, rel_tol=_PARAMETERS_TOLERANCE):
            found.append(f"{other} trains {counts[0]:,} parameters, and {name} {counts[1]:,}")
    return found


def speedup(job: Job, ours: Result, theirs: Result) -> float:
    """The ratio of the total times, or the median of the steps' ratios if that is lower. So a slow
    step counts against Yeto, but a rival that compiles in a timed step does not flatter it."""
    steps = list(zip(ours.seconds, theirs.seconds, strict=True))[job.warmup_steps :]
    median = statistics.median(their / our for our, their in steps)
    return min(median, tokens_per_s(job, ours) / tokens_per_s(job, theirs))


def figure_line(job: Job, results: Mapping[str, Result], gpu: str) -> str | None:
    """None without Yeto, without any rival, or if the arms disagree. If a rival is missing or
    lacked a kernel, the unit says so, and the figure can miss its goal but not meet it."""
    finished = {name: result for name, result in results.items() if result.error is None}
    ours = finished.pop("yeto", None)
    if ours is None or not finished or disagreements(results):
        return None
    notes = [f"no result of {ARMS[arm]}" for arm in job.arms if arm not in (*finished, "yeto")]
    notes += [f"{ARMS[name]} {text}" for name, one in finished.items() for text in _handicaps(one)]
    is_fair = not notes
    notes += [f"Yeto {text}" for text in _handicaps(ours)]
    if job.measures_memory:
        rival, bound = "unsloth", "limit"
        value = (ours.peak_bytes or math.nan) / (finished[rival].peak_bytes or math.nan)
        is_missed = value > job.goal
    else:
        value, rival = min((speedup(job, ours, one), name) for name, one in finished.items())
        bound, is_missed = "goal", value < job.goal
    unit = "; ".join([f"x {ARMS[rival]}", *notes])
    figure = Figure(f"gpu/{job.name}", unit, **({bound: job.goal} if is_fair or is_missed else {}))
    versions = finished[rival].versions
    hardware = f"{gpu}, PyTorch {versions['torch']}, {rival} {versions[rival]}"
    return json.dumps(json.loads(figure.line([value])) | {"hardware": hardware})


def _handicaps(result: Result) -> list[str]:
    found = []
    if result.kernels.get("attention") in ("memory-efficient", "unknown"):
        found.append("without FlashAttention")
    if result.kernels.get("delta rule") == "plain PyTorch":
        found.append("without the delta rule's kernel")
    return found
