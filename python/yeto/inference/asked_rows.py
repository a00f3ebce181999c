# SPDX-License-Identifier: Apache-2.0
"""The rows of `yeto generate`. They wait in a temporary database, so memory does not follow their
number."""

import hashlib
import json
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from yeto._core.data import folded_name
from yeto.errors import YetoError
from yeto.inference.models import ModelText
from yeto.inference.progress import Progress
from yeto.inference.questions import Question, digest, split_open_row, visit_questions
from yeto.inference.rows import ModelReader, Rows
from yeto.text.conversation import RowRefused

_LISTED = 5
_HEADER_WORDS_MAX = 3
_COLUMNS_HINT = "fix these rows, or name the prompt's column with --data-columns prompt=COLUMN"


class StoredRow(NamedTuple):
    columns: str  # A JSON object, as the data has it.
    error: str  # Why it cannot be asked, or empty.
    answers: list[dict[str, Any]]


class AskedRows(ModelReader):
    """Rows are numbered from 0, in reading order. Methods may raise sqlite3.Error."""

    def __init__(self, models: ModelText) -> None:
        super().__init__(models)
        self._table = sqlite3.connect("")  # A file in $TMPDIR that ends with this process.
        self._table.executescript(
            """PRAGMA journal_mode = OFF;
            CREATE TABLE rows (number INTEGER PRIMARY KEY, tokens, place, error, columns, json);
            CREATE TABLE answers (number INTEGER PRIMARY KEY, json);
            CREATE INDEX by_length ON rows (tokens DESC);"""
        )
        self.count = self.failed = self.longest = 0
        self.columns: dict[str, None] = {}  # Their names, in the order of their first use.
        self.used: dict[str, None] = {}  # Those that prompts are made of.
        self.errors: list[str] = []  # The first few.
        self.samples: dict[bool, Question] = {}  # The first, by whether the model thinks after it.
        self.data_digest, self.prompt_digest = hashlib.sha256(), hashlib.sha256()
        self._has_images = False
        self._progress = Progress("read")

    def _first_kind_that_fits(self) -> Rows:
        """Every row is a prompt. Raises E_DATA if too many cannot be asked."""
        recipe = self._recipe("sft")
        given = recipe.get("data_columns")
        recipe["data_columns"] = given or self._models.result.recipe.get("data_columns")
        notes = visit_questions(recipe, self._images, self._model, self._add)
        if not self.count:
            raise YetoError("E_DATA", "the data has no rows", hint="check --data")
        self._check_mappings(given or ())
        self._check_header(folded_name("".join(recipe["data_columns"] or ())))
        self._check_failures(float(recipe.get("max_dropped", 5)))
        processor = self._images.processor if self._has_images else None
        return Rows("prompts", notes, processor, questions=list(self.samples.values()))

    def unanswered(self) -> Iterator[tuple[int, Question]]:
        """The longest first: similar lengths share a batch, and a lack of memory shows at once."""
        for number, place, row_json in self._table.execute(
            """SELECT number, place, json FROM rows
            WHERE tokens > 0 AND number NOT IN (SELECT number FROM answers) ORDER BY tokens DESC"""
        ):
            try:
                yield number, self._ask(place, row_json)
            except RowRefused as error:  # An image has changed since the row was read.
                raise YetoError("E_DATA", str(error), place, "run the command again") from None

    def add_answers(self, answers: Iterable[tuple[int, str]]) -> int:
        """Takes row numbers with the JSON of their answers. Returns how many rows have some."""
        self._table.executemany("INSERT OR IGNORE INTO answers VALUES (?, ?)", answers)
        return int(self._table.execute("SELECT count(*) FROM answers").fetchone()[0])

    def __iter__(self) -> Iterator[StoredRow]:
        for columns, error, answers in self._table.execute(
            """SELECT columns, error, answers.json FROM rows LEFT JOIN answers USING (number)
            ORDER BY number"""
        ):
            yield StoredRow(columns, error, json.loads(answers or "[]"))

    def _add(self, place: str, columns: str, row_json: str, problem: str, used: list[str]) -> None:
        tokens, error = 0, ""
        try:
            if problem:
                raise RowRefused("schema", problem)
            tokens = self._note(self._ask(place, row_json))
            self.used |= dict.fromkeys(used)
        except (RowRefused, YetoError) as refusal:
            if isinstance(refusal, YetoError) and refusal.code != "E_DATA":
                raise
            error = f"{place}: {getattr(refusal, 'what', refusal)}"
            self.failed += 1
            self.errors += [error] * (self.failed <= _LISTED)
        columns = columns or "{}"
        self.columns |= dict.fromkeys(json.loads(columns, parse_int=str))
        self.data_digest.update(columns.encode())
        values = self.count, tokens, place, error, columns, row_json
        self._table.execute("INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?)", values)
        self.count += 1
        self._progress.advance()

    def _note(self, question: Question) -> int:
        """Returns the length of its prompt."""
        ids, images = question.prompt.ids, question.query.images
        self.longest = max(self.longest, len(ids))
        self.samples.setdefault(self._chat.reasons_after(ids), question)
        self.prompt_digest.update(digest(self.count, ids, [one.key for one in images]))
        self._has_images |= bool(images)
        return len(ids)

    def _ask(self, place: str, row_json: str) -> Question:
        """Unlike an evaluation, this shortens no prompt."""
        try:
            row = split_open_row(row_json, self._images, self._strips_reasoning)
        except ValueError as error:  # Python limits the digits of an integer.
            raise RowRefused("json", str(error)) from None
        limit = self._options.seq_len
        prompt = self._prompt_of(place, row) if row.may_fit(limit) else None
        if prompt is None or len(prompt.ids) > limit:
            what = f"the prompt has more than {limit:,} tokens (--seq-len, or the model's context)"
            raise RowRefused("too-long", what)
        return Question(prompt, row.query(), None)

    def _check_mappings(self, words: Iterable[str]) -> None:
        """A mistyped column would silently leave a part out of every prompt."""
        for mapping in (one for word in words for one in word.split(",")):
            field, _, column = mapping.partition("=")
            is_asked = field in ("prompt", "instruction", "input", "text", "messages", "system")
            if is_asked and folded_name(column) not in map(folded_name, self.columns):
                what, where = f"no row has the column `{column}`", f"--data-columns {mapping}"
                raise YetoError("E_DATA", what, where, self._known_columns())

    def _check_header(self, mappings: str) -> None:
        """A table without a header would lose its first row."""
        for name in self.used:
            if len(name.split()) > _HEADER_WORDS_MAX and folded_name(name) not in mappings:
                what = f"the header `{name[:100]}` looks like a row"
                hint = "add a line with the columns' names, or pass --data-columns prompt=COLUMN"
                raise YetoError("E_DATA", what, hint=hint)

    def _check_failures(self, percent_max: float) -> None:
        if self.failed == self.count or self.failed > max(1, self.count * percent_max / 100):
            hint = f"{_COLUMNS_HINT}; {self._known_columns()}"
            if self.failed < self.count:
                hint += "; with --max-dropped 100 they are written with an error"
            what = f"{self.failed:,} of {self.count:,} rows cannot be asked"
            raise YetoError("E_DATA", what, "\n    ".join(self.errors), hint)

    def _known_columns(self) -> str:
        return f"the columns are: {', '.join([*self.columns][:30]) or 'none'}"
