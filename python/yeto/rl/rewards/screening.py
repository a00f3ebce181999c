# SPDX-License-Identifier: Apache-2.0
"""Finds the rows on which the built-in rewards `math` and `code` would not tell a right answer from
a wrong one. Such rows are skipped and counted, and too many of them refuse the data."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from yeto.errors import YetoError
from yeto.rl.rewards._assertions import Assertions, can_be_cheated
from yeto.rl.rewards._code_tests import lacks_function, tests_of
from yeto.rl.rewards._math import MathReward, Reference
from yeto.rl.rewards.built_in import is_code

if TYPE_CHECKING:
    from yeto.learner.options import Options
    from yeto.rl.samples import Prompt

SAMPLED_ROWS = 1000  # Of a source, to learn how it writes numbers.
_LISTED = 5
_DROPPED_MAX = 5.0  # Percent, the default of --max-dropped.

# Some rows of the source with this number, each as its prompt and its columns.
SourceSample = Callable[[int], Iterable[tuple[Any, Mapping[str, Any]]]]


class SkippedRow(YetoError):
    pass


class RowScreen:
    def __init__(self, options: Options, sample: SourceSample) -> None:
        names = () if "accept_inputs" in options.recipe else options.reward_function or ()
        kinds = [name.partition(":") for name in names]
        self._options = options
        self._maths = [MathReward.named(value) for kind, _, value in kinds if kind == "math"]
        self._notation = cache(lambda reward, source: reward.notation(sample(source)))
        self.reads_tests = any(map(is_code, names))
        self.may_skip = self.reads_tests or bool(self._maths)

    def check(self, prompt: Prompt, source: int = 0) -> None:
        """Raises SkippedRow."""
        for reward in self._maths:
            notation = partial(self._notation, reward, source)
            for one in reward.references(prompt.content, prompt.columns, notation):
                # Data without any reference gets the error that names the column.
                if one.doubt and (one.text or notation().has_references):
                    what = f"the reference `{one.text:.80}` {one.doubt}"
                    raise SkippedRow("E_DATA", what, prompt.place, _math_hint(reward, one))
        if self.reads_tests:
            self._check_tests(prompt)

    def _check_tests(self, prompt: Prompt) -> None:
        try:
            tests = tests_of(prompt.columns)
        except YetoError as error:
            hint = (
                "give each row a column `tests` with assert statements or with pairs such as "
                '[{"input": "1 2", "output": "3"}]'
            )
            raise SkippedRow("E_DATA", error.what, prompt.place, hint) from None
        if self._options.allow_bad_references:
            return
        keep = "or pass --allow-bad-references to train on such rows"
        if isinstance(tests, Assertions) and can_be_cheated(tests):
            hint = f"make the tests compare plain values, without mocks, files or packages, {keep}"
            raise SkippedRow("E_DATA", "a wrong program could pass its tests", prompt.place, hint)
        # An agent may learn the name from its tools.
        if not self._options.is_multi_turn and lacks_function(str(prompt.content), tests):
            what = "the prompt does not name the function that its tests call"
            hint = f"add the function's signature to the prompts, {keep}"
            raise SkippedRow("E_DATA", what, prompt.place, hint)

    def report(self, skipped: Sequence[YetoError], total: int) -> list[str]:
        """Lines for the plan. In a check, raises YetoError (E_DATA) if there are too many."""
        lines = [f"{one.where}: {one.what}" for one in skipped[:_LISTED]]
        lines += [f"and {len(skipped) - _LISTED:,} more"] * (len(skipped) > _LISTED)
        hints = dict.fromkeys(one.hint for one in skipped)
        if self._options.check and are_too_many(self._options, len(skipped), total):
            percent = -(-100 * len(skipped) // total)
            raise YetoError(
                "E_DATA",
                f"the reward cannot score {len(skipped):,} of {total:,} prompts reliably",
                "\n    ".join(lines),
                "; ".join(
                    [*hints, *[f"or skip them with --max-dropped {percent}"] * (percent < 100)]
                ),
            )
        return [f"skipped: {line}" for line in lines] + [f"to use them, {hint}" for hint in hints]


def are_too_many(options: Options, count: int, total: int) -> bool:
    """By --max-dropped. As for invalid rows, one among several is tolerated by default."""
    allowed = float(options.recipe.get("max_dropped", _DROPPED_MAX))
    is_tolerated = count == 1 and total > 1 and allowed >= _DROPPED_MAX
    return not is_tolerated and 100 * count > allowed * total


def _math_hint(reward: MathReward, reference: Reference) -> str:
    if not reference.needs_mark:
        return "write each reference as a plain number, such as -1234.5, or as a formula"
    name = ":".join(filter(None, ["math", reward.column, "decimal="]))
    return (
        f"pass --reward-function {name}comma if 2,5 means 2.5, or {name}point if it is a list and "
        "1,234 means 1234"
    )
