# SPDX-License-Identifier: Apache-2.0
"""At launch, gives the data's own reference answers to the built-in rewards as responses. If one
does not score 1, the policy probably cannot either."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.rl.rewards._code_tests import listed, solutions_of
from yeto.rl.rewards._trl_rewards import CODE_REWARDS
from yeto.rl.rewards.built_in import is_bare_math, math_answers, math_reference
from yeto.rl.rewards.conventions import Sample, Score, answer_of

if TYPE_CHECKING:
    from yeto.learner.options import Options
    from yeto.rl.samples import Prompt

_ROWS_MAX = 32
_SOLUTIONS_MAX = 3  # Of one row. Data sets of contests also have wrong ones, or Python 2.
_SECONDS = 5.0  # For each reward. No further row is started after this time.
_ROW_SECONDS_MAX = 15.0
_FORMATS = ("regex", "json-schema")
_CODE = ("code", *CODE_REWARDS)
_ACCURACIES = ("open-r1:accuracy", "trl:accuracy_reward", "trl:reasoning_accuracy_reward")

Scorer = Callable[[int, Sample], Awaitable[Score]]  # With the index of a reward function.


@dataclass
class _Tally:
    passed: int = 0
    failed: list[str] = field(default_factory=list)  # Places, some with their reason.
    unscored: int = 0
    obstacle: str = ""  # Why a row could not be scored.


async def check_references(options: Options, rows: Sequence[Prompt], scorer: Scorer) -> list[str]:
    """Returns lines for the plan. It warns of failures, and with --strict raises YetoError."""
    names, lines = options.reward_function or (), []
    kinds = list(map(_kind_of, names))
    # Beside a reward of another kind, a reference is its bare answer, without the asked format.
    checked = _FORMATS if set(kinds) <= set(_FORMATS) else ("math", *_CODE, *_ACCURACIES)
    for index, (name, kind) in enumerate(zip(names, kinds, strict=True)):
        if kind not in checked:
            continue
        tally = await _tally(name, rows, partial(scorer, index))
        count = tally.passed + len(tally.failed)
        if count:
            lines.append(f"references: {tally.passed} of {count} sampled score 1 with {kind}")
            if tally.unscored:
                lines.append(f"references: {tally.unscored} more not scored: {tally.obstacle}")
        elif tally.obstacle:
            log.warning(f"the references were not scored with the reward {kind}: {tally.obstacle}")
        else:
            lines.append(f"references: the sampled rows have none to score with {kind}")
        if tally.failed:
            _report(options, f"{len(tally.failed)} of {count} sampled references", kind, tally)
    return lines


def _kind_of(name: str) -> str:
    return name if name in _CODE + _ACCURACIES else name.partition(":")[0]


def _report(options: Options, share: str, kind: str, tally: _Tally) -> None:
    what = f"{share} do not score 1 with the reward {kind}, so right responses may not either"
    hint = "fix or remove such rows, or choose another reward"
    if "strict" in options.recipe:
        raise YetoError("E_DATA", f"--strict: {what}", listed(tally.failed), hint)
    log.warning(f"{what}: {listed(tally.failed)}; {hint}")


async def _tally(
    name: str, rows: Sequence[Prompt], scorer: Callable[[Sample], Awaitable[Score]]
) -> _Tally:
    kind, value = _kind_of(name), name.partition(":")[2]
    tally, end = _Tally(), time.monotonic() + _SECONDS
    for row in rows:
        score = None
        try:
            async with asyncio.timeout(_ROW_SECONDS_MAX):
                for response in _responses(kind, value, row.columns):
                    score = await scorer(Sample(row.content, response, row.columns))
                    if score.error or score.value == 1:
                        break
        except TimeoutError:
            tally.obstacle = f"{row.place} took more than {_ROW_SECONDS_MAX:g} s"
            tally.unscored += 1
            break
        if score is None:
            continue
        if score.error and kind in _CODE:  # The islands may have a sandbox or package that we lack.
            tally.obstacle = tally.obstacle or score.error.removeprefix("failed: ")
            tally.unscored += 1
        elif score.value == 1:
            tally.passed += 1
        else:
            reason = "time limit" if score.metrics.get("timed_out") else score.error
            tally.failed.append(row.place + f" ({reason.removeprefix('failed: ')})" * bool(reason))
        if tally.passed + len(tally.failed) + tally.unscored == _ROWS_MAX or time.monotonic() > end:
            break
    return tally


def _responses(kind: str, value: str, columns: Mapping[str, Any]) -> list[str]:
    """What a right response to this row might be. One of them must score 1."""
    if kind == "code":
        return solutions_of(columns)[:_SOLUTIONS_MAX]
    if kind in _CODE:  # open-r1's rewards read only code blocks.
        found = solutions_of(columns)[:_SOLUTIONS_MAX]
        return [one if "```" in one else f"```python\n{one}\n```" for one in found]
    if kind in _ACCURACIES:
        solution = str(columns.get("solution"))
        return [f"</think>{one}" for one in (solution, f"\\boxed{{{solution}}}")]
    if kind == "math":
        answers = math_answers(math_reference(columns, value)) or [""]
        return [f"\\boxed{{{one}}}" if is_bare_math(one) else one for one in answers]
    if (answer := answer_of(columns)) is None:
        return []
    return [answer if isinstance(answer, str) else json.dumps(answer, ensure_ascii=False)]
