# SPDX-License-Identifier: Apache-2.0
"""Reads the rows for `yeto eval --url` without a result, where there is no model or tokenizer."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from yeto.errors import YetoError
from yeto.generation.images import PromptImages
from yeto.inference.questions import (
    Question,
    SplitRow,
    file_and_line,
    split_row,
    split_turn,
    visit_rows,
)
from yeto.inference.request import Request
from yeto.inference.rows import Reader, Rows
from yeto.inference.turns import VisitedRow
from yeto.learner.options import Options
from yeto.rl.prompts.chat import message_text
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.samples import Prompt
from yeto.text.chat_model import ChatModel
from yeto.text.conversation import RowRefused, with_parts
from yeto.text.images import ImageReader, RowImage, checked_image

_BYTES_PER_TOKEN = 3  # A low estimate, which only sets the default of --max-new-tokens.
_SERVED_MODEL = ChatModel()  # It is taken to be instruction-tuned.


class _ImageFiles(ImageReader):
    """Checks that images can be read, and leaves their processing to the server."""

    def __init__(self) -> None:
        self.refusal = ""

    def _image(self, place: dict[str, Any]) -> RowImage:
        return checked_image(place, lambda size: "")


class _UntokenizedPrompts(Prompts):
    """The prompts of RL with their columns and images, but without ids."""

    def _open_model(self, base: object, has_images: bool) -> None:
        self._images = _ImageFiles()
        self.processor = None
        self.chat = None  # type: ignore[assignment]

    def _chat_model(self) -> ChatModel:
        return _SERVED_MODEL

    def _set_limit(self, base: object) -> None:
        self._limit = 0

    def _ids(self, content: str | Sequence[Any], columns: object, need: bool) -> list[int]:
        messages: Sequence[Any] = [] if isinstance(content, str) else content
        for message in messages:
            message_text(message)  # It refuses video and audio.
        return []

    def _expanded(self, short: Prompt, files: list[RowImage]) -> Prompt:
        messages: Any = short.content
        images = PromptImages(self._images, files, 0, ())
        return replace(short, content=with_parts(messages), images=images)

    def describe(self) -> list[str]:
        return [*self._table["report"].splitlines(), *self._format_lines]


class ServerReader(Reader):
    def __init__(self, request: Request, options: Options) -> None:
        super().__init__(request, options, _ImageFiles(), _SERVED_MODEL)

    def _open_prompts(self) -> Prompts:
        return _UntokenizedPrompts(self._options, None)  # type: ignore[arg-type]

    def _examples(self, kind: str, mode: str) -> Rows:
        images, last_key = self._images, self._last_key(self._val_rows)
        visited: dict[str, VisitedRow] = {}

        def add(place: str, row_json: str, is_rejected: bool, key: int) -> None:
            if not is_rejected and key <= last_key:
                visited[file_and_line(place)] = VisitedRow(row_json, key)

        rows = Rows(
            kind, visit_rows(self._recipe(mode, train_on="last"), images, self._model, add), None
        )
        sample = self._sample_turns(visited, mode)
        for place, (row_json, _) in visited.items():
            if place not in sample.places:
                with _naming_row(place):
                    if row := split_row(row_json, images, strip_reasoning=False):
                        rows.questions.append(_untokenized_question(place, row))
        for turn in sample.turns:
            with _naming_row(turn.place):
                row = split_turn(turn.row, turn.index, images, strip_reasoning=False)
            rows.questions.append(_untokenized_question(turn.place, row))
        rows.sessions = sample.sessions(visited)
        rows.turns = sample.total
        return rows


@contextmanager
def _naming_row(place: str) -> Iterator[None]:
    try:
        yield
    except RowRefused as refused:
        raise YetoError("E_DATA", str(refused), place, "fix or remove the row") from None


def _untokenized_question(place: str, row: SplitRow) -> Question:
    query = row.query()
    tokens = len((query.reference or "").encode()) // _BYTES_PER_TOKEN
    return Question(Prompt([], query.content, {}, place), query, query.reference, tokens, row)
