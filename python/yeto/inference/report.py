# SPDX-License-Identifier: Apache-2.0
"""The answer of `yeto eval`. Its fields are the keys of `-o json`."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from typing import Any

from yeto.inference.calls import CHECKS, Outcome
from yeto.inference.questions import turn_name
from yeto.inference.ranking import Better, Pairing, Ranking, excludes_zero, rank
from yeto.rl.scoring.intervals import Estimate, Metric

_SHOWN_CHARACTERS = 200
_WHEN_DUE = {
    Outcome.RIGHT_CALL: "right call",
    Outcome.WRONG_ARGUMENTS: "wrong arguments",
    Outcome.WRONG_TOOL: "wrong tool",
    Outcome.MALFORMED_CALL: "call does not parse",
    Outcome.MISSING_CALL: "no call",
}
_WHEN_NOT_DUE = {Outcome.RIGHT_NO_CALL: "no call", Outcome.UNWANTED_CALL: "unwanted call"}


@dataclass(frozen=True)
class Answer:
    text: str  # With its reasoning.
    tokens: int | None  # lm-eval reports neither of these two, and a server need not count.
    cut: bool | None
    exact_match: bool | None
    reward: float | None
    error: str  # Why there is no reward.
    # At a turn of a conversation with tools. Each call has a `name` and `arguments`.
    calls: list[dict[str, Any]] | None = None
    call_outcome: Outcome | None = None

    @property
    def score(self) -> float:
        if self.reward is None and self.call_outcome:
            return float(self.call_outcome.is_right)
        return float(bool(self.exact_match)) if self.reward is None else self.reward


@dataclass
class Record:
    row: str  # FILE:ROW
    prompt: str
    reference: str | None
    answers: dict[str, list[Answer]] = field(default_factory=dict)  # By side.
    turn: int | None = None  # In a conversation with tools, the reference's message number, from 1.
    reference_calls: list[dict[str, Any]] | None = None
    shortened: bool = False  # The prompt lacks some of the history.
    other_prompts: dict[str, str] = field(default_factory=dict)  # By side, if it is not `prompt`.

    @property
    def name(self) -> str:
        return turn_name(self.row, self.turn)


@dataclass
class CallReport:
    turns: int  # The trained turns of the conversations with tools.
    asked_turns: int
    outcomes: dict[str, dict[Outcome, int]]  # Numbers of answers, by side.
    checks: dict[str, Metric]


@dataclass(frozen=True)
class Confusion:
    reference: str
    answer: str | None  # None if it is no class.
    rows: int


@dataclass
class ServerReport:
    side: str  # "result" if the server is evaluated alone, and otherwise "base".
    url: str
    model: str
    unknown: list[str] = field(default_factory=list)  # The metrics that it cannot give.
    # Numbers of rows, in a comparison with a local result.
    different_answers: int | None = None
    different_prompt_lengths: int | None = None
    too_long_prompts: int = 0  # It refused them in their shortest form, so they have no score.


@dataclass
class Report:
    """`metrics`, `confusions` and `tool_calls.checks` are of the first result."""

    models: dict[str, str]  # By side.
    notes: list[str]
    data_kind: str | None = None
    max_new_tokens: int | None = None
    cut_answers: dict[str, int] = field(default_factory=dict)
    metrics: dict[str, Metric] = field(default_factory=dict)
    examples: list[Record] = field(default_factory=list)
    server: ServerReport | None = None
    tool_calls: CallReport | None = None
    shortened_prompts: int = 0
    confusions: list[Confusion] | None = None  # If the references are classes.
    rankings: list[Ranking] = field(default_factory=list)

    @property
    def results(self) -> list[str]:
        return [name for name in self.models if name != "base"]

    def add(self, name: str, better: Better, models: Sequence[str], pair: Pairing) -> None:
        """A metric of models whose scores have one scale."""
        self.rankings.append(rank(name, better, models, pair))
        if (first := self.results[0]) in models:
            self.metrics[name] = pair(first, "base" if "base" in models else None)

    def whose(self, side: str) -> str:
        return f"the {self.label(side)}'s" if side in ("base", "result") else f"{side}'s"

    def label(self, side: str) -> str:
        """What the text calls a side."""
        return "server" if self.server and self.server.side == side else side

    def text(self) -> str:
        head = [[self.label(name), source] for name, source in self.models.items()]
        head += [["data", f"read as {self.data_kind}"]] * bool(self.data_kind)
        if calls := self.tool_calls:
            more = "; --turns 0 asks all" * (calls.asked_turns < calls.turns)
            head.append(["turns", f"asked {calls.asked_turns:,} of {calls.turns:,}{more}"])
        notes = [note if note.startswith(" ") else f"note: {note}" for note in self.notes]
        examples = [_example_lines(one, self.label) for one in self.examples]
        table = self._ranking_table() if len(self.results) > 1 else self._table()
        parts = [_aligned(head), *examples, self._outcome_table(), self._confusions(), table, notes]
        return "\n\n".join("\n".join(lines) for lines in parts if lines)

    def _table(self) -> list[str]:
        compares = "base" in self.models
        columns = [*self.models, *["difference"] * compares]
        counts = self._counts()
        table = [["", *counts, *map(self.label, columns)]]
        unknown = self.server.unknown if self.server else []
        if not compares:
            table += [[name, *[""] * len(counts), "unknown"] for name in unknown]
        for name, metric in self.metrics.items():
            digits = 1 if name == "answer_tokens" else 3
            cells = [_cell(getattr(metric, one), digits, one == "difference") for one in columns]
            if name in unknown:
                cells[0] = "unknown"
            table.append([name, *(str(getattr(metric, one) or "") for one in counts), *cells])
        return [*_aligned(table), self._legend()]

    def _ranking_table(self) -> list[str]:
        counts, has_base = self._counts(), "base" in self.models
        table = [["", *counts, "model", "score", "minus the best"]]
        table[0] += [f"minus {self.label('base')}"] * has_base
        for ranking in (one for one in self.rankings if one.metric not in CHECKS):
            digits, best = 1 if ranking.metric == "answer_tokens" else 3, ranking.models[0]
            start = [ranking.metric, *(str(getattr(ranking, one) or "") for one in counts)]
            for one in ranking.models:
                gaps = [one.differences.get(best.model) if ranking.better else None]
                gaps += [one.differences.get("base")] * has_base
                cells = [_cell(gap, digits, True) for gap in gaps]
                if one is best and ranking.better and one.differences:
                    cells[0] = "winner" if ranking.winner else "no clear winner"
                score = _cell(one.score, digits, False)
                table.append([*start, self.label(one.model), score, *cells])
                start = [""] * len(start)
        return [*_aligned(table), self._legend()]

    def _counts(self) -> list[str]:
        """What the intervals are over."""
        names = "sessions", "turns"
        return [n for n in names if any(getattr(one, n) for one in self.rankings)] or ["rows"]

    def _legend(self) -> str:
        over = " over sessions" * ("sessions" in self._counts())
        star = "; * marks a difference whose interval excludes 0" * (len(self.models) > 1)
        return f"Brackets are 95 % confidence intervals{over}{star}."

    def _confusions(self) -> list[str]:
        rows = [
            [one.reference, one.answer or "(no class)", str(one.rows)]
            for one in self.confusions or ()
        ]
        head = ["reference", f"{self.whose(self.results[0])} answer", "rows"]
        return _aligned([head, *rows]) if rows else []

    def _outcome_table(self) -> list[str]:
        outcomes = self.tool_calls.outcomes if self.tool_calls else {}
        table = []
        for title, names in ("a call is due", _WHEN_DUE), ("no call is due", _WHEN_NOT_DUE):
            if any(counts[one] for counts in outcomes.values() for one in names):
                table.append([title, *map(self.label, outcomes)])
                for one, name in names.items():
                    table.append([f"  {name}", *(str(side[one]) for side in outcomes.values())])
        return _aligned(table)


def joined_notes(notes: Mapping[str, Sequence[str]]) -> list[str]:
    """From the notes of each result. One that is not true of all begins with the result's name. A
    line that begins with a space continues a note."""
    blocks: dict[str, list[tuple[str, ...]]] = {name: [] for name in notes}
    for name, lines in notes.items():
        for line in lines:
            before = blocks[name].pop() if line.startswith(" ") and blocks[name] else ()
            blocks[name].append((*before, line))
    joined: list[str] = []
    for index, (name, own) in enumerate(blocks.items()):
        for block in own:
            if not all(block in others for others in blocks.values()):
                joined += [f"{name}: {block[0]}", *block[1:]]
            elif index == 0:
                joined += block
    return joined


def _aligned(table: list[list[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in table]


def choose_examples(records: list[Record], count: int) -> list[Record]:
    """Rows in which the last model is better than the first, rows in which it is worse, and the
    worst of the others, in turn."""

    def scores(record: Record) -> list[float]:
        return [answers[0].score for answers in record.answers.values()]

    def change(record: Record) -> int:
        first, last = scores(record)[0], scores(record)[-1]
        return (last > first) - (last < first)

    records = [one for one in records if all(one.answers.values())]
    records.sort(key=lambda one: (scores(one)[-1], not one.reference_calls))
    groups = ([one for one in records if change(one) == sign] for sign in (1, -1, 0))
    return list(filter(None, chain(*zip_longest(*groups))))[:count]


def _cell(estimate: Estimate | None, digits: int, is_difference: bool) -> str:
    if estimate is None:
        return "-"
    form = f"{'+' * is_difference}.{digits}f"
    if estimate.low is None or estimate.high is None:
        return format(estimate.value, form)
    star = " *" * (is_difference and excludes_zero(estimate))
    return f"{estimate.value:{form}} [{estimate.low:{form}}, {estimate.high:{form}}]{star}"


def _example_lines(record: Record, label: Callable[[str], str]) -> list[str]:
    texts = [("prompt", _one_line(record.prompt))]
    if record.reference is not None:
        texts.append(("reference", _one_line(record.reference)))
    for side, (answer, *_) in record.answers.items():
        reward = "" if answer.reward is None else f"  [reward {answer.reward:g}]"
        reward += "  [no reward]" * bool(answer.error)
        marks = "  [cut]" * bool(answer.cut) + reward
        if answer.call_outcome:
            marks += f"  [{(_WHEN_DUE | _WHEN_NOT_DUE)[answer.call_outcome]}]"
        texts.append((label(side), _one_line(answer.text) + marks))
    width = max(len("reference"), *(len(name) for name, _ in texts))
    return [f"── {record.name}", *(f"{name:<{width}}  {text}" for name, text in texts)]


def _one_line(text: str) -> str:
    return shortened(text.strip().replace("\n", " ↵ "), _SHOWN_CHARACTERS)


def shortened(text: str, characters: int) -> str:
    """Keeps more of the end, where the question or the final answer is."""
    quarter = characters // 4
    return text if len(text) <= characters else f"{text[:quarter]} … {text[-3 * quarter :]}"
