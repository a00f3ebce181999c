# SPDX-License-Identifier: Apache-2.0
"""At launch, gives the built-in rewards right and wrong answers, which it derives from the data's
references. If a reward cannot tell these apart, it cannot teach the policy either."""

from __future__ import annotations

import asyncio
import json
import textwrap
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.log import log
from yeto.rl.rewards._assertions import parse_python
from yeto.rl.rewards._code_tests import solutions_of
from yeto.rl.rewards._math import MathReward, Reference, as_latex, is_bare_math, read_reference
from yeto.rl.rewards._trl_rewards import CODE_REWARDS
from yeto.rl.rewards.conventions import Sample, Score, answer_of
from yeto.rl.rewards.screening import are_too_many

if TYPE_CHECKING:
    from yeto.learner.options import Options
    from yeto.rl.samples import Prompt

_ROWS_MAX = 32
_ROWS_TO_REFUSE = 8  # While most rows fail, so many are tried, however long they take.
_LISTED = 5
_SOLUTIONS_MAX = 3  # Of one row. Data sets of contests also have wrong ones, or Python 2.
_SECONDS = 5.0  # For each reward. No further row is started after this time.
_ROW_SECONDS_MAX = 15.0
_FORMATS = ("regex", "json-schema")
_CODE = ("code", *CODE_REWARDS)
_ACCURACIES = ("open-r1:accuracy", "trl:accuracy_reward", "trl:reasoning_accuracy_reward")

Scorer = Callable[[int, Sample], Awaitable[Score]]  # With the index of a reward function.


@dataclass(frozen=True)
class _Trial:
    """Responses to one row."""

    own: list[str]  # One of them must score 1.
    respelled: Sequence[str] = ()  # Each must score 1.
    wrong: Sequence[str] = ()  # None may score 1.


@dataclass
class _Tally:
    passed: int = 0
    failed: list[str] = field(default_factory=list)  # Places, some with their reason.
    fooled: list[str] = field(default_factory=list)  # The same, where a wrong answer scored 1.
    unscored: int = 0
    obstacle: str = ""  # Why a row could not be scored.

    @property
    def scored(self) -> int:
        return self.passed + len(self.failed) + len(self.fooled)

    @property
    def mostly_fails(self) -> bool:
        return 2 * self.passed < self.scored


async def check_references(options: Options, rows: Sequence[Prompt], scorer: Scorer) -> list[str]:
    """Returns lines for the plan, and warns of single failures. Raises YetoError (E_DATA) if most
    references fail, or if wrong answers pass in more rows than --max-dropped allows."""
    names, lines = options.reward_function or (), []
    kinds = list(map(_kind_of, names))
    # Beside a reward of another kind, a reference is its bare answer, without the asked format.
    checked = _FORMATS if set(kinds) <= set(_FORMATS) else ("math", *_CODE, *_ACCURACIES)
    for index, (name, kind) in enumerate(zip(names, kinds, strict=True)):
        if kind not in checked:
            continue
        tally = await _tally(name, rows, partial(scorer, index))
        if tally.scored:
            lines.append(
                f"references: {tally.passed} of {tally.scored} sampled score 1 with {kind}"
            )
            if tally.unscored:
                lines.append(f"references: {tally.unscored} more not scored: {tally.obstacle}")
        elif tally.obstacle:
            log.warning(f"the references were not scored with the reward {kind}: {tally.obstacle}")
        else:
            lines.append(f"references: the sampled rows have none to score with {kind}")
        _report(options, kind, tally)
    return lines


def _kind_of(name: str) -> str:
    return name if name in _CODE + _ACCURACIES else name.partition(":")[0]


def _report(options: Options, kind: str, tally: _Tally) -> None:
    hint = "fix or remove such rows, or choose another reward"
    # A pattern asks for a format, such as tags, which no reference needs to have.
    fails = tally.mostly_fails and kind != "regex"
    is_fooled = are_too_many(options, len(tally.fooled), tally.scored)
    for places, answer, refuses in [
        (tally.fooled, "gives 1 to a wrong answer", is_fooled),
        (tally.failed, "does not give 1 to a right answer", fails),
    ]:
        if not places:
            continue
        what = f"the reward {kind} {answer} in {len(places)} of {tally.scored} sampled rows"
        more = len(places) - _LISTED
        where = ", ".join(places[:_LISTED]) + f" and {more} more" * (more > 0)
        if refuses and not options.accepts_bad_references:
            hint += "; to train anyway, pass --allow-bad-references"
            raise YetoError("E_DATA", what, where, hint)
        log.warning(f"{what}: {where}; {hint}")


async def _tally(
    name: str, rows: Sequence[Prompt], scorer: Callable[[Sample], Awaitable[Score]]
) -> _Tally:
    tally, end = _Tally(), time.monotonic() + _SECONDS
    for row in rows:
        try:
            async with asyncio.timeout(_ROW_SECONDS_MAX):
                await _try_row(name, row, scorer, tally)
        except TimeoutError:
            tally.obstacle = f"{row.place} took more than {_ROW_SECONDS_MAX:g} s"
            tally.unscored += 1
            break
        needs_more = tally.mostly_fails and tally.scored < _ROWS_TO_REFUSE
        if tally.scored + tally.unscored == _ROWS_MAX or (
            time.monotonic() > end and not needs_more
        ):
            break
    return tally


async def _try_row(
    name: str, row: Prompt, scorer: Callable[[Sample], Awaitable[Score]], tally: _Tally
) -> None:
    async def scored(response: str) -> Score:
        return await scorer(Sample(row.content, response, row.columns))

    trial, score = _trial(name, row), None
    for response in trial.own:
        if (score := await scored(response)).error or score.value == 1:
            break
    if score is None:
        return
    if score.error and _kind_of(name) in _CODE:  # The islands may have what this machine lacks.
        tally.obstacle = tally.obstacle or score.error.removeprefix("failed: ")
        tally.unscored += 1
        return
    if score.value != 1:
        reason = "time limit" if score.metrics.get("timed_out") else score.error
        tally.failed.append(row.place + f" ({reason.removeprefix('failed: ')})" * bool(reason))
        return
    for response in (*trial.wrong, *trial.respelled):
        if ((await scored(response)).value == 1) == (is_wrong := response in trial.wrong):
            shown = " ".join(response.removeprefix("</think>").split())
            (tally.fooled if is_wrong else tally.failed).append(f"{row.place} ({shown:.60})")
            return
    tally.passed += 1


def _trial(name: str, row: Prompt) -> _Trial:
    kind, columns = _kind_of(name), row.columns
    if kind in _CODE:
        found = list(filter(_is_python, solutions_of(columns)))[:_SOLUTIONS_MAX]
        # open-r1's rewards read only code blocks.
        blocks = [one if "```" in one else f"```python\n{one}\n```" for one in found]
        return _Trial(found if kind == "code" else blocks, wrong=["```python\npass\n```"])
    if kind in _ACCURACIES:
        if columns.get("solution") in (None, ""):  # A row of another task, which these pass over.
            return _Trial([])
        solution = str(columns["solution"])
        trial = _math_trial([read_reference(solution, str(row.content))])
        parts = [solution, f"\\boxed{{{solution}}}"], trial.respelled, trial.wrong
        return _Trial(*([f"</think>{one}" for one in part] for part in parts))
    if kind == "math":
        reward = MathReward.named(name.partition(":")[2])
        return _math_trial(reward.references(row.content, columns))
    if (answer := answer_of(columns)) is None:
        return _Trial([])
    text = answer if isinstance(answer, str) else json.dumps(answer, ensure_ascii=False)
    return _Trial([text] * (kind == "regex" or _is_json(text)))


def _math_trial(references: Sequence[Reference]) -> _Trial:
    """A number is also written as a fraction, which shares no spelling with its reference."""

    def boxed(number: Fraction) -> str:
        return f"\\boxed{{\\frac{{{number.numerator}}}{{{number.denominator}}}}}"

    own = [f"\\boxed{{{one}}}" if is_bare_math(one) else one for one in map(as_latex, references)]
    first, *others = references
    if first.value is None or others:
        return _Trial(own, wrong=[boxed(Fraction(-7919, 104729))])
    value = first.number
    return _Trial(own, [boxed(value)], [boxed(value + 1), boxed(-value or Fraction(-1))])


def _is_python(solution: str) -> bool:
    """Data sets also have editorials, and programs in other languages."""
    try:
        parse_python(textwrap.dedent(solution))
    except ValueError:
        return "```py" in solution
    return True


def _is_json(text: str) -> bool:
    try:
        parse_json(text)
    except ValueError:
        return False
    return True
