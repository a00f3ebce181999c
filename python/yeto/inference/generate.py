# SPDX-License-Identifier: Apache-2.0
"""`yeto generate`: answers every row, and writes the rows with their answers."""

import asyncio
import json
import math
import os
import random
import sqlite3
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from yeto.engines.grammars import check_schema
from yeto.errors import YetoError
from yeto.inference.answer_files import Table, check_name, existing_file, write_table
from yeto.inference.answerer import Answerer
from yeto.inference.asked_rows import AskedRows
from yeto.inference.models import Models, Serving
from yeto.inference.partial_file import PartialFile, open_partial
from yeto.inference.progress import Progress, for_each
from yeto.inference.questions import Question, digest
from yeto.inference.report import shortened
from yeto.inference.request import Request, say
from yeto.inference.scoring import answer_limits
from yeto.rl.agents.single_turn import stop_strings
from yeto.text.tokenizer import file_digests

# The members of an answer, and what the names of their columns have after --column.
_SUFFIXES = {"text": "", "cut": "_cut", "reasoning": "_reasoning", "tool_calls": "_tool_calls"}
_ERROR_SUFFIX = "_error"
_SHOWN_CHARACTERS = 400


class Generation:
    """The constructor reads and checks all rows, and loads no weights."""

    def __init__(self, models: Models, schema: str | None) -> None:
        self._models, self._request, self._chat = models, models.request, models.chat
        self._rows = AskedRows(models)
        self._summary = self._rows.read()
        self._check_columns()
        limit = self._request.max_new_tokens or max(answer_limits(models, self._summary))
        self._sampling = replace(models.sampling(limit, {}), schema=schema)
        self._stops = stop_strings(models.options)

    def run(self, partial: PartialFile, out: Path) -> dict[str, Any]:
        """Returns the report."""
        rows = self._rows
        partial.begin(self._job())
        asked, earlier = rows.count - rows.failed, rows.add_answers(partial.answers())
        if earlier < asked:
            if os.path.lexists(out):
                raise existing_file(out)
            self._describe()
            if earlier:
                say(f"continuing: {earlier:,} of {asked:,} rows are answered already")
            asyncio.run(self._answer_all(partial, Progress("answered", asked, earlier)))
        if rows.add_answers(partial.answers()) < asked:
            what = "answers are missing, because this file was changed during the work"
            raise YetoError("E_IO", what, str(partial.path), "run the command again")
        cut = self._write(out)
        counts = dict(rows=rows.count, resumed_rows=earlier, failed_rows=rows.failed)
        return {"out": str(out), **counts, "cut_answers": cut}

    def _check_columns(self) -> None:
        names = (self._request.column + one for one in (*_SUFFIXES.values(), _ERROR_SUFFIX))
        if taken := next((name for name in names if name in self._rows.columns), None):
            what = f"the data has a column `{taken}` already"
            raise YetoError("E_CONFLICT", what, hint="name the new columns with --column NAME")

    def _job(self) -> dict[str, Any]:
        """All that decides the answers, under the names that a refusal gives. The engine and the
        device change only the rounding."""
        request, side = self._request, self._models.sides[-1]
        model: list[object] = [side.model.digest(), self._sampling.stop_ids]
        if adapter := side.adapter:
            names = sorted(path.name for path in adapter.folder.glob("adapter_*"))
            model.append(file_digests(adapter.folder, names))
        flags = "temperature top_p top_k samples nf4_base".split()
        return {
            "the model": digest(model).hex(),
            "the data": self._rows.data_digest.hexdigest(),
            "the prompts": self._rows.prompt_digest.hexdigest(),
            "--max-new-tokens": self._sampling.max_tokens,
            "--seed": request.seed or 0,
            "--schema": digest(self._sampling.schema).hex(),
            "--rollout-stop": self._stops,
            "--dtype": self._models.options.dtype,
        } | {"--" + name.replace("_", "-"): getattr(request, name) for name in flags}

    def _describe(self) -> None:
        for note in (*self._models.notes, *self._summary.notes):
            say(f"note: {note}")
        text = self._chat.decode(self._summary.questions[0].prompt.ids, special=True)
        say(f"columns in the prompts: {', '.join(self._rows.used)}")
        say(f"first prompt: {json.dumps(shortened(text, _SHOWN_CHARACTERS), ensure_ascii=False)}")

    async def _answer_all(self, partial: PartialFile, progress: Progress) -> None:
        request = self._request
        serving = Serving(self._models, self._sampling, self._rows.longest, self._summary.processor)

        async def answer_row(row: tuple[int, Question]) -> None:
            number, question = row
            seeds = random.Random(f"{request.seed or 0}:{number}")
            jobs = (
                answerer.answer(question, replace(self._sampling, seed=seed))
                for seed in seeds.sample(range(2**31), request.samples)
            )
            partial.add(number, await asyncio.gather(*jobs))

        try:
            await serving.activate(serving.sides[-1])
            answerer = Answerer(serving.pool, self._chat, self._stops)
            at_once, limit = serving.pool.concurrency, self._sampling.max_tokens
            say(f"generating {at_once} at a time, up to {limit:,} tokens each")
            width = math.ceil(at_once / request.samples)
            await for_each(self._rows.unanswered(), answer_row, width, progress)
        finally:
            await serving.close()

    def _write(self, out: Path) -> int:
        """Returns how many answers were cut. A column that no row needs is left out."""
        rows, column, cut, filled = self._rows, self._request.column, 0, {"text", "cut"}
        for answer in (one for row in rows for one in row.answers):
            cut += answer["cut"]
            filled.update(key for key, value in answer.items() if value)
        names = {key: column + suffix for key, suffix in _SUFFIXES.items() if key in filled}
        errors = [column + _ERROR_SUFFIX] * bool(rows.failed)

        def each() -> Iterator[tuple[str, dict[str, Any]]]:
            for own, error, answers in rows:
                cells = {name: _cell([one[key] for one in answers]) for key, name in names.items()}
                yield own, cells | dict.fromkeys(errors, error or None)

        new = [*names.values(), *errors]
        write_table(Table(each, list(rows.columns), new, self._request.data), out)
        if cut:
            limit = f"{self._sampling.max_tokens:,} tokens (--max-new-tokens)"
            say(
                f"warning: answers that were cut at {limit} or at the end of the model's context: "
                f"{cut:,}; the column {names['cut']} marks them"
            )
        for name in errors:
            say(f"warning: rows without an answer: {rows.failed:,}; the column {name} says why")
            say("\n".join(f"  {error}" for error in rows.errors))
        return cut


def _cell(values: list[Any]) -> Any:
    """Only --samples makes it a list."""
    return values if len(values) > 1 else next(iter(values), None)


def _read_schema(path: str) -> str:
    try:
        text = Path(path).expanduser().read_text("utf-8-sig")
    except (OSError, UnicodeError) as error:
        what = f"--schema: {getattr(error, 'strerror', error)}"
        raise YetoError("E_DATA", what, path, "name a file with a JSON Schema") from None
    check_schema(text, path)
    return json.dumps(json.loads(text))


def _check(request: Request, out: Path, partial: Path) -> None:
    if (request.samples > 1 or request.top_p or request.top_k) and not request.temperature:
        what = "--samples, --top-p and --top-k need --temperature"
        raise YetoError("E_USAGE", what, hint="add --temperature 1, since the default is greedy")
    if {"schema", "rollout-stop"} <= set(request.given.split()):
        raise YetoError("E_CONFLICT", "--schema excludes --rollout-stop", hint="remove one of them")
    if not request.column.strip():
        raise YetoError("E_USAGE", "--column is empty", hint="give the answers' column a name")
    check_name(out)
    if not out.parent.is_dir():
        raise YetoError("E_IO", "--out: its directory does not exist", str(out), "create it")
    if os.path.lexists(out) and not partial.exists():
        raise existing_file(out)


def run(request: Request, scratch: Path) -> None:
    out = Path(request.out).expanduser()
    path = Path(f"{out}.partial")
    _check(request, out, path)
    schema = _read_schema(request.schema) if "schema" in request.given.split() else None
    with open_partial(path) as partial:
        try:
            report = Generation(Models(request, scratch), schema).run(partial, out)
        except sqlite3.OperationalError as error:
            what, hint = f"cannot keep a copy of the rows: {error}", "set TMPDIR to a larger disk"
            raise YetoError("E_IO", what, hint=hint) from None
        except BaseException as error:
            if getattr(error, "code", "") != "E_CONFLICT" and partial.has_answers():
                say(f"the answers so far are in {path}; the same command continues from there")
            raise
    if request.o == "table":
        say(f"wrote {report['rows']:,} rows to {out}")
    else:
        request.print_json({"schema": "yeto.generate/1", **report})
