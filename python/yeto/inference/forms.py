# SPDX-License-Identifier: Apache-2.0
"""The rows of `yeto eval` in the form that each result was trained in, and those that all have."""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property

from yeto.errors import YetoError
from yeto.inference.models import Models
from yeto.inference.questions import digest, file_and_line
from yeto.inference.request import Request
from yeto.inference.results import learner_options
from yeto.inference.rows import Rows, read_rows
from yeto.inference.server_rows import ServerReader
from yeto.learner.options import Options
from yeto.rl.prompts.chat import ChatTokenizer


@dataclass(frozen=True)
class Form:
    """The rows for one result, or without `models` for a server alone."""

    models: Models | None
    options: Options
    rows: Rows

    @property
    def name(self) -> str:
        return self.models.name if self.models else "result"

    @property
    def chat(self) -> ChatTokenizer | None:
        return self.models.chat if self.models else None

    def scale(self, metric: str) -> Hashable:
        """Scores of two forms can be compared only if this is equal."""
        if metric in ("loss", "rejected_loss", "margin"):
            return self._scored_tokens
        return self._vocabulary if metric == "answer_tokens" else None

    @cached_property
    def _scored_tokens(self) -> tuple[bytes, ...]:
        return tuple(
            digest([(one.ids[begin:end].tobytes(), weight) for begin, end, weight in one.spans])
            for row in self.rows.scored
            for one in row
        )

    @cached_property
    def _vocabulary(self) -> Hashable:
        chat = self.chat
        return frozenset(chat.tokenizer.backend.get_vocab(False).items()) if chat else None


def read_forms(request: Request, results: Sequence[Models]) -> list[Form]:
    """All forms have the same questions in the same order, and all that score rows the same rows.
    The `notes` of their rows include those of the result."""
    forms = [_read_form(request, models) for models in results] or [_read_form(request, None)]
    if len(forms) > 1:
        _keep_shared([form.rows for form in forms])
    for form in forms:
        if form.rows.kind != forms[0].rows.kind:
            note = f"the rows are read as {form.rows.kind}; --data-kind reads them alike for all"
            form.rows.notes.append(note)
    if request.url and not forms[0].rows.questions:
        what = "none of the selected rows has a prompt that a server could answer"
        raise YetoError("E_DATA", what, hint="use conversations, or prompts with completions")
    if forms[0].options.reward_function and not forms[0].rows.questions:
        what = "--reward-function needs answers, and none are generated"
        raise YetoError("E_CONFLICT", what, hint="use rows with prompts, without --loss-only")
    return forms


def _read_form(request: Request, models: Models | None) -> Form:
    recipe, notes = (models.result.recipe, [*models.notes]) if models else ({}, [])
    options = models.options if models else learner_options(request, recipe)
    rows = read_rows(models) if models else ServerReader(request, options).read()
    for name in ("data_format", "data_columns", "reward_function", "reward_weights"):
        trained, flag = recipe.get(name), "--" + name.replace("_", "-")
        is_given = any(word.startswith(flag) for word in request.learner_flags)
        if trained and trained != "auto" and not is_given:
            value = " ".join(trained) if isinstance(trained, list) else trained
            notes.append(f"training had {flag} {value}, and this evaluation does not")
    sampled = recipe.get("rollout_temperature")
    if sampled and rows.kind == "prompts" and not request.temperature:
        notes.append(f"answers are greedy; training sampled at --temperature {sampled}")
    rows.notes[:0] = notes
    return Form(models, options, rows)


def _keep_shared(readings: Sequence[Rows]) -> None:
    """A row may be too long for one result, or be held out by only some."""
    lost_questions = _align(
        [rows.questions for rows in readings],
        lambda one: (file_and_line(one.prompt.place), one.row and one.row.turn),
    )
    scored = [rows.scored for rows in readings if rows.scored]
    lost_rows = _align(scored, lambda row: row[0].place)
    if not all(rows.questions or rows.scored for rows in readings):
        hint = "give them the same --data-kind, --val-seed and --train-on, or evaluate each alone"
        raise YetoError("E_DATA", "the results have no row in common", hint=hint)
    for what, count in ("prompts", lost_questions), ("rows of the loss", lost_rows):
        for rows in readings if count else ():
            rows.notes.append(f"{what} left out because not every result has them: {count:,}")


def _align[T](lists: Sequence[list[T]], name_of: Callable[[T], Hashable]) -> int:
    """Leaves in each list the items that all have, in one order. Returns how many are dropped."""
    named = [{name_of(item): item for item in items} for items in lists]
    names = dict.fromkeys(name for one in named for name in one)
    shared = [name for name in names if all(name in one for one in named)]
    for items, by_name in zip(lists, named, strict=True):
        items[:] = [by_name[name] for name in shared]
    return len(names) - len(shared)
