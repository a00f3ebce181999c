# SPDX-License-Identifier: Apache-2.0
"""The prompts of a run. Rows wait in a temporary file, and are tokenized when they are used."""

import hashlib
import json
import os
import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from yeto._core import data
from yeto._model_config import describe
from yeto.errors import YetoError
from yeto.generation.images import PromptImages
from yeto.json_text import parse_json
from yeto.learner.base import BaseFolder
from yeto.learner.checks.capabilities import require
from yeto.learner.options import Options
from yeto.rl.prompts.chat import ChatTokenizer, message_text, refuse_media
from yeto.rl.prompts.rows import PromptOrder, PromptRows
from yeto.rl.prompts.starter_code import with_starter_code, with_tested_function
from yeto.rl.rewards.built_in import is_code
from yeto.rl.rewards.screening import SAMPLED_ROWS, RowScreen, SkippedRow
from yeto.rl.samples import Episode, Group, Message, Prompt
from yeto.text._image_limits import ImageLimits
from yeto.text._template_flags import read_overrides
from yeto.text.chat_model import ChatModel
from yeto.text.conversation import RowRefused, with_parts
from yeto.text.images import ImageReader, RowImage, prompt_images

# Launch has checked all rows, so an island checks only these before it starts.
ROWS_CHECKED_AT_START = 10_000
_IMAGE_ROWS_CHECKED_AT_START = 100
_CODE_ROWS_CHECKED_AT_START = 1000
_LISTED = 5
_CHARS_PER_TOKEN_MAX = 256  # A longer text is too long without being tokenized.
_REDRAWS_MAX = 100_000
_ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")
_MESSAGES_AS_TEXT = re.compile(r"""\s*\[\s*\{\s*["'](role|content)["']\s*:""")
_SYSTEM_COLUMN = re.compile(r"system([ _-]?(prompt|message))?", re.IGNORECASE)
# The column that each field of --data-columns becomes; the data engine finds the prompt itself.
_MAPPED = {"output": "answer", "completion": "answer"} | {
    name: name for name in ("system", "tools", "chat_template_kwargs")
}


class _TooLong(YetoError):
    pass


class Prompts:
    """The same flags give the same prompt at each position on every island. Thread-safe.

    Raises YetoError for prompts that cannot be used: among all rows with `options.check`,
    otherwise among the first ones, and from `at` for the rest."""

    def __init__(self, options: Options, base: BaseFolder, read: PromptRows | None = None) -> None:
        self._options = options
        self._multi_turn = options.is_multi_turn
        self._adds_starter_code = any(map(is_code, options.reward_function or ()))
        self._set_limit(base)
        read = read or PromptRows(options)
        self._table = table = read.table
        self._rows, self._read, self._ends = read, read.read, read.ends
        self._open_model(base, read.has_images)
        sees = self.processor is not None
        self.image_tokens_max = 0  # Of one image, among the rows that have been read.
        self._image_notes: dict[str, str] = {}  # By place, among the same rows.
        self._read_mappings()
        if options.system_prompt and options.rl_prompt_format == "text":
            what = "--system-prompt needs the chat template, but --rl-prompt-format is text"
            raise YetoError("E_CONFLICT", what, hint="remove one of these flags")
        self._choose_formats()
        self._datasets = self._dataset_names(False) | self._dataset_names(True)
        self._file_numbers = self._number_files() if options.rl_env else {}
        train, heldout, self._notes = read.split()
        settings = self._images.digest.encode() if sees else b""
        settings += b"chat" * any(map(all, zip(self._strings, self._is_chat, strict=True)))
        self._digest = hashlib.sha256(table["row_keys"][train].tobytes() + settings).hexdigest()
        checked = _IMAGE_ROWS_CHECKED_AT_START if sees else ROWS_CHECKED_AT_START
        self._screen = RowScreen(options, self._sample_of)
        self._is_screened = np.zeros(read.ends[-1], bool)
        if self._screen.reads_tests:
            checked = min(checked, _CODE_ROWS_CHECKED_AT_START)
        dropped = self._check([*(train if options.check else train[:checked]), *heldout])
        train, heldout = (rows[~np.isin(rows, dropped)] for rows in (train, heldout))
        self.heldout = [replace(self._prompt(row), is_heldout=True) for row in heldout]
        self._train, self._order = train, PromptOrder(read, train, options.seed)
        self._order.refuse_if_empty(
            self._removed(),
            "hold out fewer rows, or raise the length limits; equal prompts are all held out "
            "together, and with an agent or environment equal rows are",
        )

    def _open_model(self, base: BaseFolder, has_images: bool) -> None:
        options = self._options
        limits = ImageLimits.of(options.recipe)
        self._images = ImageReader(base.path, *limits)
        sees = has_images and not self._images.refusal  # Otherwise `_check` names the rows.
        self.processor = self._images.processor if sees else None
        self.chat = ChatTokenizer(
            base.path,
            read_overrides(base.path, options.recipe).template,
            json.loads(self._table["template_args"]),
            "allow_special_tokens" in options.recipe,
        )

    def _chat_model(self) -> ChatModel:
        return self.chat.model

    def _choose_formats(self) -> None:
        """Decides for each source whether its prompts that stay strings get the chat template."""
        sources = self._table["sources"]
        self._strings: list[list[str]] = []
        for source, end in zip(sources, map(int, self._ends), strict=True):
            rows = range(end - source["rows"], end)[: data.PROMPTS_SAMPLED]
            self._strings.append([text for row in rows if (text := self._string_at(row))])
        recipe = self._options.recipe
        if self._options.rl_prompt_format == "text":
            recipe = recipe | {"prompt_format": "text"}
        chosen = data.prompt_formats(recipe, self._chat_model(), self._strings.__getitem__)
        self._is_chat = [is_chat for is_chat, _ in chosen]
        self._format_lines = [
            f"{source['source']}: " * (len(sources) > 1) + line
            for source, strings, (_, line) in zip(sources, self._strings, chosen, strict=True)
            if strings and line
        ]

    def _string_at(self, row: int) -> str:
        """Empty if the prompt becomes messages anyway, or has a fault that `_check` reports."""
        with suppress(YetoError, RowRefused, ValueError):
            _, name, fields, *images = json.loads(self._read(row))
            if name and not images:
                content = self._content(fields[name], self._columns(fields))
                return content if isinstance(content, str) else ""
        return ""

    @property
    def common_format(self) -> str | None:
        """The --prompt-format that gives each source its form; None if they differ."""
        return None if len(set(self._is_chat)) > 1 else "chat" if self._is_chat[0] else "text"

    def __len__(self) -> int:
        """The positions of one epoch."""
        return len(self._order)

    def at(self, position: int) -> Prompt:
        """The prompt at a position of the shuffled order, which is new in each epoch."""
        return self._draw(position)[1]

    def source_at(self, position: int) -> str:
        return self._draw(position, need_ids=False)[1].source

    def usable_row_at(self, position: int) -> int:
        if self._options.overlong == "drop" or self._screen.may_skip:
            return self._draw(position, need_ids=False)[0]
        return self._order.row_at(position)

    def _draw(self, position: int, need_ids: bool = True) -> tuple[int, Prompt]:
        for redraw in range(_REDRAWS_MAX):
            try:
                row = self._order.row_at(position, redraw)
                return row, self._prompt(row, need_ids)
            except _TooLong:  # It is one of the rows that were not checked at the start.
                if self._options.overlong != "drop":
                    raise
            except SkippedRow:
                continue
        what = "nearly all prompts are too long, or cannot be scored"
        raise YetoError("E_DATA", what, hint=self._length_hint)

    def in_order(self) -> list[Prompt]:
        """Each training prompt once, in the order of the files. It needs `options.check`."""
        return [self._prompt(row) for row in self._train]

    def each_row(self) -> Iterator[Prompt]:
        """Each training and held-out prompt once, possibly without its ids."""
        for row in self._train:
            yield self._prompt(row, need_ids=False)
        yield from self.heldout

    def with_images(self, group: Group) -> Group:
        """A group from the buffer, whose samples have the images of their prompt again."""
        if not (self.processor and (prompt := self.at(group.position)).images):
            return group

        def restored(episode: Episode) -> Episode:
            if any(one.ids[: len(prompt.ids)].tolist() != prompt.ids for one in episode.samples):
                what = "the responses were generated for another prompt or image"
                raise YetoError("E_DATA", what, prompt.place, "give all islands the same files")
            samples = [replace(one, images=prompt.images) for one in episode.samples]
            return replace(episode, samples=samples)

        return replace(group, episodes=list(map(restored, group.episodes)))

    def digests(self) -> dict[str, str]:
        """What identifies the data, by its names in snapshots."""
        mixture = [[one["weight"], one["repeat"]] for one in self._table["sources"]]
        limit = self._limit if self._options.overlong == "drop" else None
        return {
            "tokenizer": self.chat.tokenizer.digest,
            "template_sha256": self.chat.template_digest,
            "data": self._digest,
            "mixture": json.dumps({"sources": mixture, "drop_above": limit}),
        }

    def sources(self) -> list[dict[str, Any]]:
        """The manifest's `data` list."""
        sources = zip(self._strings, self._is_chat, strict=True)
        forms = ["text" if strings and not is_chat else "chat" for strings, is_chat in sources]
        return self._rows.manifest_sources(forms)

    def chat_settings(self) -> tuple[list[int], bool]:
        """The arguments of `PolicyTrainer.set_chat`. The first stop id may become the result's EOS
        token, so it is the template's only if that is used."""
        uses_template = not isinstance(self.at(0).rendered, str)
        own = self.chat.tokenizer.end_ids
        stop_ids = sorted(self.chat.stop_ids, key=lambda one: (one in own) == uses_template)
        return stop_ids, uses_template

    def describe(self) -> list[str]:
        """Lines for the plan and the log."""
        row = self._order.row_at(0)
        first, column = self.at(0), json.loads(self._read(row))[1]
        form = "rendered with the chat template"
        if isinstance(content := first.rendered, str):
            form = "plain text"
        elif (system := self._options.system_prompt) and content[0].get("content") == system:
            form += " and --system-prompt"
        return [
            *self._table["report"].splitlines(),
            f"prompts: {len(self):,} per epoch from {self._table['rows_read']:,} rows; "
            f"{self._removed() or 'none held out'}",
            *self._skipped_lines,
            f"first prompt: {first.place}, column `{column}`: {len(first.ids)} tokens, {form}",
            *self._format_lines,
            *[f"rows with images: {self._table['image_rows']:,}"] * bool(self.processor),
            *self._column_notes(column),
            *self._image_lines(),
        ]

    def _image_lines(self) -> list[str]:
        lines = [f"{place}: {note}" for place, note in self._image_notes.items()]
        if len(lines) > 5:
            lines[5:] = [f"images lose content in {len(lines) - 5:,} more rows"]
        return lines

    def _column_notes(self, prompt: str) -> list[str]:
        rendered = (prompt, "tools", "chat_template_kwargs", *self._renamed.values())
        rendered += ("image", "images", *["starter_code"] * self._adds_starter_code)
        others = [
            name for name in self._table["columns"] if name not in (*rendered, *self._ignored)
        ]
        readers = "rewards and the agent or environment" if self._multi_turn else "reward functions"
        return [f"columns only for {readers}: {', '.join(others[:30])}"] * bool(others)

    def _removed(self) -> str:
        return ", ".join(f"{count:,} {why}" for count, why in self._notes if count)

    def _set_limit(self, base: BaseFolder) -> None:
        self.context = describe(base.config).positions or None
        self._limit = self._options.rollout_max_prompt_len
        self._limit_name, fix = "--rollout-max-prompt-len", "raise --rollout-max-prompt-len"
        response = self._options.rollout_max_response_len
        if self._multi_turn:  # An episode has what its prompt leaves of the context.
            if self.context and self.context <= self._limit:
                self._limit, fix = self.context - 1, "use a model with a longer context"
                self._limit_name = f"the model's context of {self.context} minus 1 to respond"
        elif self.context and self.context - response < self._limit:
            self._limit, fix = self.context - response, "lower --rollout-max-response-len"
            self._limit_name = f"the model's context of {self.context} minus {response} to respond"
            require("context", self._options, {"model.max_position_embeddings": str(self.context)})
        self._length_hint = f"{fix}, or pass --overlong drop to skip long prompts"

    def _read_mappings(self) -> None:
        mappings, columns = self._table["mappings"], self._table["columns"]
        for field, column in mappings:
            where = f"--data-columns {field}={column}"
            if field not in (*_MAPPED, "prompt", "messages", "ignore"):
                hint = f"use one of: prompt, {', '.join(_MAPPED)}, ignore"
                raise YetoError("E_CONFLICT", f"prompts have no field `{field}`", where, hint)
            # open-r1's configs ignore this column in any data set, whether or not it is there.
            if column not in columns and (field, column) != ("ignore", "messages"):
                hint = f"the columns are: {', '.join(columns[:30])}"
                raise YetoError("E_DATA", f"no row has the column `{column}`", where, hint)
        self._renamed = {_MAPPED[field]: name for field, name in mappings if field in _MAPPED}
        self.maps_answer = "answer" in self._renamed
        self._ignored = {"prompt", *(name for field, name in mappings if field == "ignore")}
        is_settled = self._options.recipe.keys() & {"accept_inputs", "conventions"}
        if not (is_settled or self._multi_turn or self._options.system_prompt):
            for name in filter(_SYSTEM_COLUMN.fullmatch, columns):
                if name not in self._ignored:
                    self._renamed.setdefault("system", name)
        # The names in `Prompt.columns`. As in `datasets`, a row that lacks one has None there.
        self.columns = [name for name in [*columns, *self._renamed] if name not in self._ignored]

    def _check(self, rows: Iterable[int]) -> list[int]:
        """Returns the rows that --overlong drop or the reward skips, and refuses other faults."""
        skipped: dict[int, YetoError] = {}
        too_long: list[int] = []
        faults: list[YetoError] = []
        count = checked = 0
        drop = self._options.overlong == "drop" and "strict" not in self._options.recipe
        with ThreadPoolExecutor(os.cpu_count()) as pool:  # Only decoding images gains from it.
            each = pool.map(self._try, rows) if self.processor else map(self._try, rows)
            for row, error in each:
                checked += 1
                if drop and isinstance(error, _TooLong):
                    too_long.append(row)
                elif isinstance(error, SkippedRow):
                    skipped[row] = error.with_traceback(None)
                elif error and (count := count + 1) <= _LISTED:
                    faults.append(error)
        if faults:
            lines = [f"{fault.where}: {fault.what}" for fault in faults]
            raise YetoError(
                "E_DATA",
                f"{count:,} of {checked:,} prompts cannot be used",
                "\n    ".join(lines + [f"and {count - _LISTED:,} more"] * (count > _LISTED)),
                "; ".join(dict.fromkeys(fault.hint for fault in faults if fault.hint)),
            )
        self._skipped_lines = self._screen.report(list(skipped.values()), checked)
        self._notes += [
            (len(too_long), f"dropped as longer than {self._limit} tokens"),
            (len(skipped), "skipped because the reward cannot score them reliably"),
        ]
        return [*too_long, *skipped]

    def _try(self, row: int) -> tuple[int, YetoError | None]:
        try:
            self._prompt(row, need_ids=False)
        except YetoError as error:
            if error.code != "E_DATA":
                raise
            return row, error
        return row, None

    def _file_of(self, row: int) -> str:
        place: str = json.loads(self._read(row), parse_int=str)[0]
        return place.rpartition(":")[0]

    def _number_files(self) -> dict[tuple[int, str], int]:
        """`Prompt.file_number` by source and file. Unlike a path, it is the same everywhere."""
        numbers = {}
        seen: Counter[tuple[bool, str]] = Counter()
        row = 0
        for number, source in enumerate(self._table["sources"]):
            rows = range(self._ends[number])
            while row in rows:
                file = self._file_of(row)
                name = source["held_out"], os.path.basename(file)
                numbers[number, file] = seen[name]
                seen[name] += 1
                row = bisect_left(rows, True, row, key=lambda later: self._file_of(later) != file)
        return numbers

    def _dataset_names(self, held_out: bool) -> dict[int, str]:
        """By the number of each source. Empty if the names of their files tell them apart."""
        names: dict[int, str] = {}
        files = set()
        for number, source in enumerate(self._table["sources"]):
            if source["held_out"] == held_out and source["rows"]:
                first = int(self._ends[number]) - source["rows"]
                files.add(os.path.basename(self._file_of(first)))
                names[number] = source["source"]
        if len(files) == len(names):
            return {}
        shared = os.path.commonprefix(list(names.values())).rfind("/") + 1
        return {number: name[shared:] for number, name in names.items()}

    def _sample_of(self, source: int) -> Iterator[tuple[Any, dict[str, Any]]]:
        """Evenly spaced rows of a source, each as its prompt's value and its columns."""
        end, count = int(self._ends[source]), self._table["sources"][source]["rows"]
        for row in range(end - count, end, -(-count // SAMPLED_ROWS)):
            _, name, fields, *_ = json.loads(self._read(row))
            yield fields.get(name), self._columns(fields)

    def _columns(self, fields: dict[str, Any]) -> dict[str, Any]:
        columns = dict.fromkeys(self.columns) | fields
        columns |= {field: fields.get(column) for field, column in self._renamed.items()}
        return {name: value for name, value in columns.items() if name not in self._ignored}

    def _prompt(self, row: int, need_ids: bool = True) -> Prompt:
        place = f"row {row}"
        try:
            place, name, fields, *found = json.loads(self._read(row))
            if not name:
                raise YetoError(
                    "E_DATA",
                    f"the row has no prompt; its columns are {', '.join([*fields][:10])}",
                    hint="name the prompt's column with --data-columns prompt=COLUMN",
                )
            columns = self._columns(fields)
            value, files = fields[name], list[RowImage]()
            if found:
                value, files = prompt_images(value, found[0], self._images)
                columns |= dict.fromkeys(found[0]["columns"])
            refuse_media(columns)
            content = self._content(value, columns)
            if self._adds_starter_code:
                content = with_starter_code(content, columns.get("starter_code"))
                if "accept_inputs" not in self._options.recipe:
                    content = with_tested_function(content, columns)
            source = int(np.searchsorted(self._ends, row, "right"))
            dataset = self._datasets.get(source, "")
            file_number = self._file_numbers.get((source, place.rpartition(":")[0]), 0)
            # Rewards and agents get a string as the row has it, also if it gets the template.
            is_message = isinstance(content, str) and self._is_chat[source]
            prompt = Prompt(
                (), content, columns, place, dataset, file_number=file_number, is_message=is_message
            )
            prompt = replace(
                prompt, ids=self._ids(prompt.rendered, columns, need_ids or bool(files))
            )
            if not self._is_screened[row]:
                self._screen.check(prompt, source)
                self._is_screened[row] = True
            return self._expanded(prompt, files) if files else prompt
        except RowRefused as refused:
            raise YetoError("E_DATA", str(refused), place, "fix or remove these rows") from None
        except ValueError as error:  # Python limits the digits of an integer.
            raise YetoError("E_DATA", str(error), place, "write it as a string") from None
        except YetoError as error:
            error.where = place
            raise

    def _expanded(self, short: Prompt, files: list[RowImage]) -> Prompt:
        """From a prompt with a marker for each image."""
        messages: Any = short.content
        ids = self.chat.encode_chat(
            messages,
            short.columns.get("tools"),
            arguments=short.columns.get("chat_template_kwargs"),
            expand=lambda text: self._images.expand(text, files)[0],
        )
        if len(ids) > self._limit:
            error = self._too_long(f"{len(ids):,} tokens with its images")
            error.hint = f"lower --image-max-tokens, {error.hint}"
            raise error
        self._images.check_tokens(ids, files)
        for note in filter(None, (file.note for file in files)):
            if "strict" in self._options.recipe:
                raise RowRefused("image", f"--strict: {note}")
            self._image_notes[short.place] = note
        images = PromptImages(self._images, files, len(ids), short.ids)
        self.image_tokens_max = max(self.image_tokens_max, *(one.tokens for one in images.inputs))
        return replace(short, ids=ids, content=with_parts(messages), images=images)

    def _content(self, value: Any, columns: dict[str, Any]) -> str | list[Any]:
        form = self._options.rl_prompt_format
        if isinstance(value, str) and _MESSAGES_AS_TEXT.match(value):
            value = _typed(value, list, "the prompt")
        if value is None or value == [] or (isinstance(value, str) and not value.strip()):
            raise _fault("the prompt is empty")
        system = columns["system"] if "system" in self._renamed else None
        if not (system or _has_system_message(value)):
            system = self._options.system_prompt
        if isinstance(value, str):
            if form == "chat" or (form == "auto" and (system or columns.get("tools"))):
                value = [{"role": "user", "content": value}]
            elif not system:
                return value
        if form == "text":
            raise _fault("the prompt is a conversation", "remove --rl-prompt-format text")
        if not isinstance(value, list) or not all(isinstance(one, dict) for one in value):
            raise _fault("the prompt is neither text nor a list of messages")
        messages = [{"role": "system", "content": system}] * bool(system) + value
        for message in messages:
            if message.get("role") not in _ROLES:
                what = f"a message has the role {str(message.get('role'))[:40]!r}"
                raise _fault(what, "give each message `content` and the `role` user or system")
        if messages[-1]["role"] == "assistant":
            hint = "a prompt ends before the response; move the answer to a column of its own"
            raise _fault("the prompt ends with an assistant message", hint)
        if not message_text(messages[-1]).strip() and not self._multi_turn:
            raise _fault("the prompt's last message is empty")
        for name, kind in (("tools", list), ("chat_template_kwargs", dict)):
            if columns.get(name):
                columns[name] = _typed(columns[name], kind, f"`{name}`")
        return messages

    def _ids(
        self, content: str | Sequence[Message], columns: dict[str, Any], need: bool
    ) -> list[int]:
        """Unless the ids are needed, a text that is clearly short enough is not tokenized."""
        tools, arguments = columns.get("tools"), columns.get("chat_template_kwargs")
        chat, limit = self.chat, self._limit
        text = content if isinstance(content, str) else chat.render(content, tools, True, arguments)
        if not need and text.isascii() and 0 < len(text) <= limit - 2:
            return []
        size = f"{len(text):,} characters"
        if len(text) <= _CHARS_PER_TOKEN_MAX * limit:
            if isinstance(content, str):
                ids = chat.encode_plain(content)
            else:
                ids = chat.encode_chat(content, tools, True, arguments)
            if not ids:
                raise _fault("the prompt has no tokens")
            if len(ids) <= limit:
                return ids
            size = f"{len(ids):,} tokens"
        raise self._too_long(size)

    def _too_long(self, size: str) -> YetoError:
        what = f"the prompt has {size}, and the limit is {self._limit} tokens ({self._limit_name})"
        return _TooLong("E_DATA", what, hint=self._length_hint)


def _fault(what: str, hint: str = "fix or remove these rows") -> YetoError:
    return YetoError("E_DATA", what, hint=hint)


def _has_system_message(prompt: Any) -> bool:
    return isinstance(prompt, list) and any(
        isinstance(one, dict) and one.get("role") in ("system", "developer") for one in prompt
    )


def _typed(value: Any, kind: type, name: str) -> Any:
    """A list or an object, which a table's cell holds as JSON text."""
    try:
        value = parse_json(value) if isinstance(value, str) else value
        json.dumps(value, ensure_ascii=False).encode()  # This refuses half a surrogate pair.
    except ValueError as error:
        raise _fault(f"{name} is not valid JSON: {error}") from None
    if not isinstance(value, kind):
        raise _fault(f"{name} is not a JSON {'list' if kind is list else 'object'}")
    return value
