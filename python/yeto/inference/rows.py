# SPDX-License-Identifier: Apache-2.0
"""What `yeto eval` scores and asks. For the loss, rows are rendered and masked as in training.
For an answer, the prompt is rendered and tokenized alone, as a server does it."""

import heapq
import json
import math
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any

import numpy as np
from numpy.typing import NDArray

from yeto._core.data import DataError
from yeto.errors import YetoError
from yeto.generation.images import PromptImages
from yeto.inference.models import SHORT_ANSWER_TOKENS, ModelText
from yeto.inference.questions import (
    Query,
    Question,
    SplitRow,
    answer_text,
    digest,
    file_and_line,
    split_row,
    split_turn,
    turn_name,
    visit_rows,
)
from yeto.inference.request import Request
from yeto.inference.turns import TurnSample, VisitedRow, sample_turns
from yeto.learner.dataset import Dataset, open_dataset, plan
from yeto.learner.options import Options
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.prompts.rows import PromptRows
from yeto.rl.rewards import check_reasoning, check_rewards
from yeto.rl.rewards.conventions import answer_of
from yeto.rl.rewards.reasoning import final_answer
from yeto.rl.rewards.screening import SAMPLED_ROWS, RowScreen, SkippedRow
from yeto.rl.samples import Prompt
from yeto.tasks.preference import MODES as PREFERENCE_MODES
from yeto.text._image_limits import ImageLimits
from yeto.text._template_fit import is_fitted
from yeto.text.chat_model import ChatModel
from yeto.text.conversation import THINK_CLOSE, RowRefused
from yeto.text.images import ImageReader, RowImage
from yeto.text.processor import ImageProcessor

_MODES = {"sft": ["sft"], "preference": list(PREFERENCE_MODES)}
_SPLIT = ("val_rows", "val_fraction", "val_seed", "max_rows")
_LAST_ANSWER = {"train_on": "last", "train_reasoning": "yes", "train_tool_calls": "yes"}


@dataclass(frozen=True)
class Example:
    """A row of a token cache. A row of the data gives several if it is a pair, or is expanded."""

    data: Dataset
    index: int
    ids: NDArray[np.int32]
    spans: list[tuple[int, int, float]]  # The trained tokens [begin, end), and their weight.

    @property
    def place(self) -> str:
        return str(self.data.cache.place(self.index))

    @property
    def is_rejected(self) -> bool:
        return bool(self.data.cache.is_rejected(self.index))

    @property
    def key(self) -> bytes:
        """Equal for copies of an example."""
        images = self.data.cache.row_images(self.index) if self.data.images else ()
        return digest(self.ids.tobytes(), self.spans, self.is_rejected, images)

    @property
    def scored_images(self) -> PromptImages | None:
        """For the hf engine, which then scores from the first trained token on."""
        return self.images(max(1, self.spans[0][0]))

    def images(self, start: int) -> PromptImages | None:
        """For the hf engine, which scores or generates from the token `start` on."""
        cache, reader = self.data.cache, self.data.images
        files = [
            RowImage(cache.image_file(self.index, number), size, "")
            for number, (_, size) in enumerate(cache.row_images(self.index) if reader else ())
        ]
        return PromptImages(reader, files, start, ()) if reader and files else None


@dataclass
class Rows:
    kind: str  # A value of --data-kind.
    notes: list[str]
    processor: ImageProcessor | None
    scored: list[list[Example]] = field(default_factory=list)  # By row of the data.
    questions: list[Question] = field(default_factory=list)
    sessions: dict[str, int] = field(default_factory=dict)  # See `TurnSample.sessions`.
    turns: int = 0  # The trained turns of the conversations with tools, sampled or not.

    @property
    def longest(self) -> int:
        lengths = [len(one.ids) for row in self.scored for one in row]
        return max(lengths + [len(one.prompt.ids) for one in self.questions])


def read_rows(models: ModelText) -> Rows:
    warning = check_reasoning(models.options, models.chat)
    rows = ModelReader(models).read()
    if warning and rows.questions:
        rows.notes.append(warning)
    return rows


def _other_prompts(trained: str | None, scored: list[dict[str, Any]]) -> list[str]:
    """A note if rows get the chat template although the result has not seen it."""
    if trained != "text" or all(one["prompt_format"] != "chat" for one in scored):
        return []
    return [
        "these rows get the chat template, but the result was trained on prompts without it; for "
        "its prompt format, give --data the # options that yeto launch --print-config shows"
    ]


def _by_row(examples: Iterable[Example]) -> list[list[Example]]:
    return [list(row) for _, row in groupby(examples, lambda one: one.place)]


def _examples_of(data: Dataset, indices: Iterable[int] | None = None) -> list[Example]:
    indices = range(data.cache.rows) if indices is None else indices
    return [Example(data, index, *data.cache.row(index)) for index in indices]


class Reader(ABC):
    """Finds out which kind the rows are. Subclasses read them with or without a tokenizer."""

    def __init__(
        self,
        request: Request,
        options: Options,
        images: ImageReader,
        model: ChatModel,
        was_rl: bool = False,
    ) -> None:
        self._request = request
        # A model that is not trained does not learn to exploit weak tests.
        self._options: Options = replace(options, eval_rows=2**62, allow_bad_references=True)
        self._images, self._model = images, model
        self._was_rl = was_rl
        self._val_rows = int(options.recipe.get("val_rows", 0))
        self._val_fraction = float(options.recipe.get("val_fraction", 0))
        self._held_out = bool(self._val_rows or self._val_fraction)
        self._keys = array("Q")  # The held-out key of each row.

    def read(self) -> Rows:
        try:
            rows = self._first_kind_that_fits()
        except DataError as error:
            raise YetoError(
                error.code, error.what, error.where, error.hint, error.exit_code
            ) from None
        if self._options.reward_function and rows.kind != "prompts":
            self._keep_scorable(rows, list(self._with_columns(rows.questions)))
        return rows

    @abstractmethod
    def _open_prompts(self) -> Prompts: ...

    @abstractmethod
    def _examples(self, kind: str, mode: str) -> Rows:
        """Follows a successful `_check_mode`."""

    def _check_mode(self, mode: str) -> None:
        """Raises E_DATA if no row suits this --training-mode. It renders no row."""
        self._keys = keys = array("Q")
        self._is_plain_text = True

        def add(place: str, row_json: str, is_rejected: bool, key: int) -> None:
            keys.append(key)
            self._is_plain_text &= row_json.startswith('{"kind":"text"')

        lines = visit_rows(self._recipe(mode, max_dropped="100"), self._images, self._model, add)
        if not keys:
            hint = "check --data, --data-format and --data-columns"
            raise YetoError("E_DATA", "no row can be used", "\n".join(lines), hint)

    def _last_key(self, count: int) -> float:
        """Training holds out the `count` rows with the smallest keys, or else a fraction."""
        if count:
            return heapq.nsmallest(count, self._keys)[-1]
        return self._val_fraction * 2.0**64 or math.inf

    def _overlap(self, sources: list[dict[str, Any]]) -> list[str]:
        """Without a result, nothing is known about what was trained."""
        return []

    def _recipe(self, mode: str, **changes: str) -> dict[str, Any]:
        recipe = self._options.recipe | {"training_mode": mode} | changes
        if mode != "sft":  # A preference is about the last answer.
            recipe.pop("train_on", None)
        return recipe

    def _sample_turns(self, visited: dict[str, VisitedRow], mode: str) -> TurnSample:
        size, train_on = self._request.turns, self._recipe(mode).get("train_on", "assistant")
        if self._options.reward_function:  # A row's columns are about its last answer.
            size, train_on = 0, "last"
        elif mode != "sft":
            train_on = "last"
        return sample_turns(visited, size, self._request.seed or 0, train_on)

    def _first_kind_that_fits(self) -> Rows:
        """If no reader takes the rows, the error is that of the first."""
        kind, errors = self._request.data_kind, list[Exception]()
        may_be_prompts = kind == "auto" and not self._request.loss_only
        given = {word.partition("=")[0] for word in self._request.learner_flags}
        has_instruction = may_be_prompts and "--system-prompt" in given
        prefers_prompts = has_instruction or (may_be_prompts and self._was_rl)
        is_told = kind == "prompts" or (may_be_prompts and "--rl-prompt-format" in given)
        if is_told or (prefers_prompts and self._are_problems()):
            return self._prompts()
        for name in _MODES if kind == "auto" else [kind]:
            for mode in _MODES[name]:
                try:  # Rows of the right kind with too many faults must not reach the next reader.
                    self._check_mode(mode)
                except (DataError, YetoError) as error:
                    if error.code != "E_DATA":
                        raise
                    errors.append(error)
                else:
                    is_asked = has_instruction and self._is_plain_text
                    return self._prompts() if is_asked else self._examples(name, mode)
        if may_be_prompts and self._are_problems(answer_needed=False):
            return self._prompts()
        raise errors[0]

    def _raw_rows(self, options: Options) -> Iterator[tuple[str, str, dict[str, Any]]]:
        """Each row's place, the name of its prompt column, and all its columns."""
        rows = PromptRows(options)
        for index in range(len(rows.table["offsets"]) - 1):
            place, name, columns, *_ = json.loads(rows.read(index))
            yield file_and_line(place), name, columns

    def _are_problems(self, answer_needed: bool = True) -> bool:
        """Whether the first row is a prompt of RL, and not an example with a response."""
        with suppress(YetoError, StopIteration):
            _, name, columns = next(self._raw_rows(self._options))
            if not name or _before_answer(columns[name]) is not None:
                return False
            if self._options.reward_function or "data_columns" in self._options.recipe:
                return True
            has_response = columns.keys() & {"completion", "output", "response", "rejected"}
            return not has_response and not (answer_needed and answer_of(columns) is None)
        return False

    def _prompts(self) -> Rows:
        prompts = self._open_prompts()
        if self._options.reward_function:
            check_rewards(self._options, prompts)
        notes = [line.replace(" per epoch", "") for line in prompts.describe()]
        rows = Rows("prompts", notes + self._overlap(prompts.sources()), prompts.processor)
        for one in prompts.heldout if self._held_out else prompts.in_order():
            answer = one.columns["answer"] if prompts.maps_answer else answer_of(one.columns)
            is_text = answer is None or isinstance(answer, str)
            text = answer if is_text else json.dumps(answer, ensure_ascii=False)
            images = one.images.files if one.images else ()
            arguments = one.columns.get("chat_template_kwargs")
            query = Query(one.rendered, one.columns.get("tools"), arguments, images)
            rows.questions.append(Question(one, query, text or None))
        return rows

    def _keep_scorable(self, rows: Rows, questions: list[Question]) -> None:
        """As `Prompts` does for the rows of RL."""
        sample = [(one.prompt.content, one.prompt.columns) for one in questions[:SAMPLED_ROWS]]
        screen, skipped, rows.questions = RowScreen(self._options, lambda _: sample), [], []
        for one in questions:
            try:
                screen.check(one.prompt)
                rows.questions.append(one)
            except SkippedRow as error:
                skipped.append(error)
        rows.notes += screen.report(skipped, len(questions))

    def _with_columns(self, questions: list[Question]) -> Iterator[Question]:
        """Rewards get the row's columns and messages. `answer` defaults to the reference."""
        recipe = {k: v for k, v in self._options.recipe.items() if k != "data_columns"}
        asked, raw, absent = {one.prompt.place for one in questions}, {}, dict[str, None]()
        for place, name, columns in self._raw_rows(replace(self._options, recipe=recipe)):
            absent |= dict.fromkeys(columns)
            if place in asked:
                raw[place] = name, columns
        for one in questions:
            name, columns = raw[one.prompt.place]
            value = columns.get(name)
            messages = _before_answer(value) or (value if isinstance(value, list) else None)
            columns = {key: cell for key, cell in (absent | columns).items() if key != "prompt"}
            # Beside a response, `label` is a class or KTO's verdict, and not the answer.
            if (answer := answer_of(columns | {"label": None})) is None:
                answer = columns["answer"] = (final_answer(one.reference or "") or "").strip()
            if answer_of(columns) != answer:
                columns["ground_truth"] = answer
            content = messages or one.prompt.content
            yield replace(one, prompt=replace(one.prompt, columns=columns, content=content))


class ModelReader(Reader):
    def __init__(self, models: ModelText) -> None:
        options = replace(
            models.options,
            seq_len=models.length_max,
            rollout_max_prompt_len=models.length_max,
            rollout_max_response_len=1,  # The context may cut an answer, but drops no prompt.
        )
        was_rl = models.result.recipe.get("training_mode") == "rl"
        images = ImageReader(models.text.path, *ImageLimits.of(options.recipe))
        super().__init__(models.request, options, images, models.chat.model, was_rl)
        self._models = models
        self._chat = models.chat
        self._strips_reasoning = options.recipe.get("reasoning") == "strip"
        self._refused: list[str] = []  # The prompts that cannot be asked, each with the reason.

    def _open_prompts(self) -> Prompts:
        return Prompts(self._options, self._models.text)

    def _overlap(self, sources: list[dict[str, Any]]) -> list[str]:
        """A note if the rows may have been trained. Only a manifest's first source is certain to
        be training data."""
        result = self._models.result
        trained = {one.get("content_sha256") for one in (result.manifest.get("data") or ())[:1]}
        ours, theirs = (
            {name: float(recipe.get(name) or 0) for name in _SPLIT}
            for recipe in (self._options.recipe, result.recipe)
        )
        is_held_out = self._held_out and ours == theirs
        if is_held_out or trained.isdisjoint(one["content_sha256"] for one in sources):
            return []
        note = "the result was trained on this data, so the figures may be too good"
        if theirs["val_rows"] or theirs["val_fraction"]:
            flags = (f"--{k.replace('_', '-')} {result.recipe[k]}" for k in _SPLIT if theirs[k])
            note += f"; for its held-out rows, select rows only with {' '.join(flags)}"
        return [note]

    def _dataset(
        self,
        mode: Any,
        only: Mapping[str, VisitedRow] | None = None,
        overlong: Any = "drop",
        **changes: str,
    ) -> Dataset:
        """If rows are held out, only those with the keys of `only` are rendered."""
        recipe, keys = self._recipe(mode, **changes), None
        if (template := self._chat.template) and is_fitted(template.source):
            recipe["chat_template"] = template.source  # It must not be fitted to these rows.
        if only and self._held_out:
            keys = sorted({row.session for row in only.values()})
            recipe |= {"val_rows": None, "val_fraction": None}
        options = replace(self._options, training_mode=mode, overlong=overlong, recipe=recipe)
        return open_dataset(options, self._models.text.path, keys)

    def _select(self, mode: str) -> tuple[list[Example], dict[str, VisitedRow]]:
        """The examples of each asked row, once whatever its source's weight, and these rows."""
        if self._held_out and "conventions" not in self._options.recipe:
            return self._select_by_keys(mode)
        data, indices = self._dataset(mode), None
        if self._held_out:  # Another trainer's split depends on all rows.
            options = replace(self._options, seq_len=max(8, data.cache.longest))
            heldout = plan(options, data, validation=True)
            indices = sorted(row for one in heldout.at(range(heldout.rows)) for row in one.rows)
        examples = _examples_of(data, indices)
        places = {one.place for one in examples}
        return examples, self._visit(mode, lambda place, _: place in places)

    def _select_by_keys(self, mode: str) -> tuple[list[Example], dict[str, VisitedRow]]:
        """A row that cannot be rendered is not held out, so more rows are tried in its place."""
        count = self._val_rows
        wanted = count * (2 if mode == "dpo" else 1)  # Examples.
        while True:
            found = self._visit(mode, partial(_has_key_up_to, self._last_key(count)))
            if not found:
                what = f"--val-fraction holds out none of the {len(self._keys):,} rows"
                raise YetoError("E_DATA", what, hint="raise it, or use --val-rows N")
            is_last_try = not 0 < count < len(self._keys)
            try:
                examples = _examples_of(self._dataset(mode, found))
            except DataError as error:
                if is_last_try or error.code != "E_DATA":
                    raise
                examples = []
            is_expanded = mode == "dpo" or self._options.recipe.get("reasoning") == "expand"
            counted = examples if is_expanded else [row[0] for row in _by_row(examples)]
            if is_last_try or len(counted) >= wanted:
                break
            count *= 2
        keys = [_found_again(found, one.place).session for one in counted]
        last = max(heapq.nsmallest(wanted or len(keys), keys), default=0)
        return [one for one in examples if found[one.place].session <= last], found

    def _fits(self, example: Example) -> bool:
        return len(example.ids) <= self._options.seq_len

    def _examples(self, kind: str, mode: str) -> Rows:
        examples, found = self._select(mode)
        data, selected = examples[0].data, _by_row(examples)
        if data.images and self._request.engine != "hf":
            what = f"{self._request.engine} cannot score the answers of rows with images"
            raise YetoError("E_CONFLICT", what, hint="use --engine hf")
        chosen = (row[0].place for row in selected if not row[0].is_rejected)
        visited = {place: _found_again(found, place) for place in chosen}
        sample = self._sample_turns(visited, mode)
        scored = [row for row in selected if all(map(self._fits, row))]
        left_out, unit = len(selected) - len(scored), "rows"
        if left_out and sample.total and mode == "sft":  # The loss covers long sessions too.
            data = self._dataset(mode, visited, overlong="parts")
            parts = _by_row(one for one in _examples_of(data) if one.place in visited)
            scored = [fitting for row in parts if (fitting := list(filter(self._fits, row)))]
            left_out, unit = sum(map(len, parts)) - sum(map(len, scored)), "rows or parts"
        limit = f"longer than {self._options.seq_len:,} tokens (--seq-len, or the model's context)"
        notes = data.lines() + [f"{unit} left out as {limit}: {left_out:,}"] * bool(left_out)
        notes += _other_prompts(self._models.result.prompt_format, data.sources())
        rows = Rows(kind, notes + self._overlap(data.sources()), data.processor, scored)
        rows.sessions = sample.sessions(visited)
        if not self._request.loss_only:
            if sample.total and not ReplyParser(self._chat).reads_calls:
                rows.notes.append(
                    "tool calls are not scored, because the chat template writes them in an "
                    "unknown format; serve the result, and evaluate it with --url alone"
                )
                sample = TurnSample()
            asked = (visited.keys() & {row[0].place for row in scored}) - sample.places
            others = {place: visited[place] for place in asked}
            self._add_last_answers(rows, others, self._last_answers(examples, others, mode))
            self._add_turns(rows, sample)
            self._add_notes(rows)
        if not (scored or rows.questions):
            raise YetoError("E_DATA", f"all rows are {limit}")
        return rows

    def _visit(self, mode: str, is_wanted: Callable[[str, int], bool]) -> dict[str, VisitedRow]:
        """The normalised rows by place, and of a pair its chosen side. `is_wanted` gets the place
        and the held-out key."""
        found: dict[str, VisitedRow] = {}

        def add(place: str, row_json: str, is_rejected: bool, key: int) -> None:
            if is_wanted(place := file_and_line(place), key):
                found.setdefault(place, VisitedRow(row_json, key))

        visit_rows(self._recipe(mode), self._images, self._model, add)
        return found

    @contextmanager
    def _noting_refusal(self, name: str) -> Iterator[None]:
        try:
            yield
        except (RowRefused, YetoError) as error:
            self._refused.append(f"{name}: {getattr(error, 'what', error)}")

    def _add_turns(self, rows: Rows, sample: TurnSample) -> None:
        rows.turns = sample.total
        for turn in sample.turns:
            with self._noting_refusal(turn_name(turn.place, turn.index + 1)):
                row = split_turn(turn.row, turn.index, self._images, self._strips_reasoning)
                rows.questions.append(self._fitted_question(turn.place, row))

    def _last_answers(
        self, examples: list[Example], asked: dict[str, VisitedRow], mode: str
    ) -> dict[str, Example]:
        """By place, each asked row with all of its last answer trained, and no earlier one."""

        def by_place(some: list[Example]) -> dict[str, Example]:
            return {one.place: one for one in some if one.place in asked and not one.is_rejected}

        found, recipe = by_place(examples), self._recipe(mode)
        masks = {recipe.get(name) for name in (*_LAST_ANSWER, "conventions")}
        has_whole_answers = masks <= {*_LAST_ANSWER.values(), "assistant", None}
        if not found or (has_whole_answers and all(len(one.spans) == 1 for one in found.values())):
            return found
        return by_place(_examples_of(self._dataset(mode, asked, **_LAST_ANSWER)))

    def _add_last_answers(
        self, rows: Rows, asked: dict[str, VisitedRow], examples: dict[str, Example]
    ) -> None:
        for place, example in examples.items():
            with self._noting_refusal(place):
                if not self._fits(example):  # Its loss is of its parts.
                    if row := split_row(asked[place].json, self._images, self._strips_reasoning):
                        rows.questions.append(self._fitted_question(place, row))
                elif question := self._question(example, asked[place].json):
                    rows.questions.append(question)

    def _add_notes(self, rows: Rows) -> None:
        if refused := self._refused:
            rows.notes.append(
                f"prompts that cannot be asked: {len(refused):,}, such as {refused[0]}"
            )
        plain = [one for one in rows.questions if THINK_CLOSE not in (one.reference or "")]
        chats = [one for one in plain if not isinstance(one.query.content, str)]
        if count := sum(self._chat.reasons_after(one.prompt.ids) for one in chats):
            note = f"thinking is on in {count:,} prompts whose references have no reasoning"
            if self._chat.template and "enable_thinking" in self._chat.template.variables:
                note += "; --template-arg enable_thinking=false turns it off"
            rows.notes.append(note)

    def _question(self, example: Example, row_json: str) -> Question | None:
        """The last answer is the reference, and all before it the prompt. Plain text has none."""
        ids, spans, chat = example.ids.tolist(), example.spans, self._chat
        # A message's own switch may train an earlier answer too.
        ends = [i + 1 for i, (_, end, _) in enumerate(spans[:-1]) if ids[end - 1] in chat.stop_ids]
        start = spans[max(ends, default=0)][0]
        before, answer = ids[:start], ids[start : spans[-1][1]]
        trained_text = chat.decode(before, special=True)
        if row := split_row(row_json, self._images, self._strips_reasoning):
            asked = self._encode_alone(row)
            query = row.query()
        elif start > 1:  # A row of token ids has no text to tokenize again.
            asked = before
            query = Query(trained_text)
        else:
            return None
        text = chat.decode(asked, special=True)
        reference = chat.decode_response(before, answer)
        if text.startswith(trained_text) and (shared := text[len(trained_text) :]):
            # The answer's first token holds the end of the prompt too.
            reference = reference.lstrip().removeprefix(shared.strip())
        prompt = Prompt(asked, text, {}, example.place, images=example.images(len(asked)))
        return Question(prompt, query, reference, len(answer), row)

    def _fitted_question(self, place: str, row: SplitRow) -> Question:
        """Its history is shortened until there is space for an answer of the usual length, or at
        least for the reference. Raises RowRefused."""
        row = self._as_trained(row)
        reference = answer_text(row.answer)
        tokens = len(self._chat.encode(reference))
        length = self._options.seq_len
        usual = min(max(SHORT_ANSWER_TOKENS, 2 * tokens), length // 4)
        for space in sorted({max(usual, tokens), tokens}, reverse=True):
            if fitted := row.fitted(partial(self._has_at_most, length - space)):
                prompt = self._prompt_of(place, fitted)
                return Question(prompt, fitted.query(), reference, tokens, fitted)
        what = f"its shortest prompt and its answer do not fit into {length:,} tokens"
        raise RowRefused("too-long", what)

    def _as_trained(self, row: SplitRow) -> SplitRow:
        """A turn with tools, with the messages rewritten that the template cannot render."""
        template = self._chat.template
        if not (row.turn and template) or isinstance(row.prompt, str):
            return row
        (*prompt, answer), _ = template.turn_rewrite.apply([*row.prompt, row.answer], "assistant")
        return replace(row, prompt=prompt, answer=answer)

    def _has_at_most(self, tokens: int, row: SplitRow) -> bool:
        return row.may_fit(tokens) and len(self._encode_alone(row)) <= tokens

    def _prompt_of(self, place: str, row: SplitRow) -> Prompt:
        ids, images = self._encode_alone(row), None
        if row.images:
            self._images.check_tokens(ids, row.images)
            short = self._encode_alone(replace(row, images=[]))
            images = PromptImages(self._images, row.images, len(ids), short)
        return Prompt(ids, self._chat.decode(ids, special=True), {}, place, images=images)

    def _encode_alone(self, row: SplitRow) -> list[int]:
        def expand(text: str) -> str:
            return self._images.expand(text, row.images)[0] if row.images else text

        chat = self._chat
        if isinstance(row.prompt, str):
            return chat.encode_plain(row.prompt)
        messages = chat.as_trained(row.prompt, row.tools)
        return chat.encode_chat(messages, row.tools, arguments=row.template_args, expand=expand)


class HeldoutReader(ModelReader):
    """Reads those rows of a run in training on which its loss is computed. `places` are theirs.
    One `trained` row is rendered with them, because a token cache needs one beside --val-data."""

    def __init__(self, models: ModelText, places: Set[str], trained: str) -> None:
        super().__init__(models)
        self._held_out, self._places, self._trained = True, places, trained
        self._trained_row: dict[str, VisitedRow] = {}

    def _first_kind_that_fits(self) -> Rows:
        mode = self._options.training_mode
        return self._examples("sft" if mode == "sft" else "preference", mode)

    def _select(self, mode: str) -> tuple[list[Example], dict[str, VisitedRow]]:
        found = self._visit(mode, lambda place, _: place in self._places or place == self._trained)
        self._trained_row = {self._trained: _found_again(found, self._trained)}
        found = {place: _found_again(found, place) for place in self._places}
        examples = _examples_of(self._dataset(mode, found))
        return [one for one in examples if one.place in found], found

    def _dataset(
        self,
        mode: Any,
        only: Mapping[str, VisitedRow] | None = None,
        overlong: Any = "drop",
        **changes: str,
    ) -> Dataset:
        return super()._dataset(mode, {**(only or {}), **self._trained_row}, overlong, **changes)


def _has_key_up_to(last: float, place: str, key: int) -> bool:
    return key <= last


def _found_again(found: Mapping[str, VisitedRow], place: str) -> VisitedRow:
    if place not in found:
        what = "a row was not found again; did the data change while it was read?"
        raise YetoError("E_DATA", what, place, "run the command again")
    return found[place]


def _before_answer(value: Any) -> list[Any] | None:
    """The other messages, if this is a conversation that ends with an answer."""
    last = value[-1] if isinstance(value, list) and value else None
    is_answer = isinstance(last, dict) and last.get("role") not in ("user", "tool", "system")
    return list(value[:-1]) if is_answer else None
