# SPDX-License-Identifier: Apache-2.0
"""Turns normalised rows into token ids with spans of targets, each row checked.

The text of a row is tokenised once, with character offsets and without added special tokens. A
token is a target if it begins inside a trained piece.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from yeto.errors import YetoError
from yeto.text.conversation import (
    Message,
    RowRefused,
    is_empty,
    trained_turns,
    without_reasoning,
)
from yeto.text.spans import CALL, REASONING, TEXT, Located, Piece
from yeto.text.template import MASK_MODES, ChatTemplate, TemplateOptions
from yeto.text.tokenizer import TextTokenizer

# Raised when the ids or spans of an unchanged row change: caches made before are not used again.
RENDERER = 2


@dataclass(frozen=True)
class TextOptions:
    """What the user's flags say about text. The names are those of the worker's protocol."""

    chat_template: str | None = None
    template_args: dict[str, Any] = field(default_factory=dict)
    mask_mode: str = "auto"
    train_on: str = "assistant"
    reasoning: str = "template"
    train_reasoning: bool = True
    train_tool_calls: bool = True
    keep_empty: bool = False

    def __post_init__(self) -> None:
        """Raises YetoError (E_USAGE) for a value that no flag can have."""
        kinds = (
            ("mask_mode", tuple(MASK_MODES)),
            ("train_on", ("assistant", "last", "all")),
            ("reasoning", ("template", "strip", "keep", "expand")),
        )
        for name, values in kinds:
            if getattr(self, name) not in values:
                raise YetoError(
                    "E_USAGE",
                    f"{name} cannot be {getattr(self, name)!r}",
                    hint="one of: " + ", ".join(values),
                )
        taken = {"messages", "tools", "add_generation_prompt"} & set(self.template_args)
        if taken:
            raise YetoError(
                "E_USAGE",
                f"{min(taken)} cannot be a template argument: it is set from each row",
                "--template-arg",
                "pass template variables only, such as enable_thinking=false",
            )


class Span(NamedTuple):
    """Tokens [begin, end) with one weight; `role` as `spans.py` numbers them."""

    begin: int
    end: int
    weight: float
    role: int
    message: int


class Sample(NamedTuple):
    """What is trained as one row. Spans are in order and disjoint."""

    ids: list[int]
    spans: list[Span]


@dataclass(slots=True)
class Result:
    """What became of one row: samples, or the rule that dropped it."""

    samples: list[Sample] = field(default_factory=list)
    notes: list[tuple[str, str]] = field(default_factory=list)
    dropped: tuple[str, str] | None = None
    differing: int = 0  # trained turns that have other ids at inference
    straddling: int = 0  # tokens that begin before a trained piece and end in it: no targets

    def drop(self, refused: RowRefused) -> None:
        self.samples, self.dropped = [], (refused.rule, str(refused))


class _Text(NamedTuple):
    """One text to tokenise. `ends` are ids to put behind it."""

    result: Result
    text: str
    pieces: Sequence[Piece]
    ends: list[int]


class Encoder:
    """Rows to samples. Not thread-safe; holds no rows."""

    def __init__(self, tokenizer: TextTokenizer, options: TextOptions) -> None:
        """Raises YetoError. Without any chat template, text rows still work."""
        self.tokenizer = tokenizer
        self.options = options
        self.template: ChatTemplate | None = None
        if options.chat_template is not None or tokenizer.template is not None:
            untrained = [] if options.train_reasoning else [REASONING]
            untrained += [] if options.train_tool_calls else [CALL]
            self.template = ChatTemplate(
                tokenizer,
                TemplateOptions(
                    options.chat_template,
                    options.template_args,
                    options.mask_mode,
                    options.reasoning == "keep",
                    untrained,
                    options.train_on != "all",
                ),
            )
        self._stops = self.template.closing_ids if self.template else tokenizer.end_ids

    def encode(self, rows: Sequence[dict[str, Any]]) -> list[Result]:
        """One result for each row, in order."""
        results = [Result() for _ in rows]
        texts: list[_Text] = []
        for row, result in zip(rows, results, strict=True):
            try:
                texts += self._texts(row, result)
            except RowRefused as refused:
                result.drop(refused)
        encodings = self.tokenizer.backend.encode_batch(
            [item.text for item in texts], add_special_tokens=False
        )
        for item, encoding in zip(texts, encodings, strict=True):
            if item.result.dropped is None:
                try:
                    item.result.samples.append(self._sample(item, encoding))
                except RowRefused as refused:
                    item.result.drop(refused)
        return results

    # -- from rows to texts ----------------------------------------------------------------------

    def _texts(self, row: dict[str, Any], result: Result) -> list[_Text]:
        if row["kind"] == "chat":
            return self._chat(row["messages"], row.get("tools"), result)
        prompt = row["prompt"] if row["kind"] == "completion" else ""
        text = prompt + (row["completion"] if row["kind"] == "completion" else row["text"])
        self._note_begin(text, result)
        if self.tokenizer.end_id is None:
            raise RowRefused("template", "the tokenizer has no EOS token to end the text with")
        return [
            _Text(result, text, [Piece(len(prompt), len(text), TEXT, 0)], [self.tokenizer.end_id])
        ]

    def _note_begin(self, text: str, result: Result) -> None:
        begin = self.tokenizer.begin_id
        if begin is not None and text.startswith(self.tokenizer.named["bos_token"]):
            result.notes.append(
                ("bos-in-text", "the text already starts with the BOS token, so none is added")
            )

    def _chat(self, messages: list[Message], tools: Any, result: Result) -> list[_Text]:
        if self.template is None:
            raise RowRefused(
                "template",
                "the tokenizer has no chat template; give one with --chat-template FILE",
            )
        if self.options.reasoning == "strip":
            messages = without_reasoning(messages)
        found = (
            [self._everything(messages, tools)]
            if self.options.train_on == "all"
            else self._answers(messages, tools)
        )
        result.differing = sum(item.differing for item in found)
        return [_Text(result, item.text, item.pieces, []) for item in found]

    def _answers(self, messages: list[Message], tools: Any) -> list[Located]:
        assert self.template is not None
        trained = trained_turns(messages, self.options.train_on)
        for index in trained:  # one that only held reasoning may have become empty
            if is_empty(messages[index]) and not self.options.keep_empty:
                raise RowRefused("empty-answer", f"the assistant message {index + 1} is empty")
        if self.options.reasoning != "expand":
            return [self.template.locate(messages, tools, trained)]
        return [self.template.locate(messages[: index + 1], tools, (index,)) for index in trained]

    def _everything(self, messages: list[Message], tools: Any) -> Located:
        """Every token, but for messages that say `train: false` of themselves."""
        assert self.template is not None
        excluded = tuple(i for i, message in enumerate(messages) if message.get("train") is False)
        if not excluded:
            text = self.template.render(messages, tools)
            return Located(text, (Piece(0, len(text), TEXT, 0),), 0)
        located = self.template.stretches(messages, tools, excluded)
        pieces, begin = [], 0
        for left_out in located.pieces:
            if left_out.begin > begin:
                pieces.append(Piece(begin, left_out.begin, TEXT, 0))
            begin = left_out.end
        if begin < len(located.text):
            pieces.append(Piece(begin, len(located.text), TEXT, 0))
        return Located(located.text, tuple(pieces), 0)

    # -- from texts to samples -------------------------------------------------------------------

    def _sample(self, item: _Text, encoding: Any) -> Sample:
        ids = encoding.ids
        spans, straddling = self._spans(item.pieces, encoding, ids, len(item.text))
        if item.ends and ids[-1:] != item.ends:
            ids += item.ends
            last = spans.pop() if spans else Span(len(ids) - 1, len(ids), 1.0, TEXT, 0)
            spans.append(last._replace(end=len(ids)))
        begin = self.tokenizer.begin_id
        if begin is not None and ids[:1] != [begin]:
            ids.insert(0, begin)
            spans = [span._replace(begin=span.begin + 1, end=span.end + 1) for span in spans]
        # Nothing predicts the first token.
        if spans and spans[0].begin == 0:
            spans[0] = spans[0]._replace(begin=1)
            if spans[0].end <= 1:
                del spans[0]
        if not spans:
            raise RowRefused("no-target", "no token of the row contributes to the loss")
        item.result.straddling += straddling
        return Sample(ids, spans)

    def _spans(
        self, pieces: Sequence[Piece], encoding: Any, ids: list[int], length: int
    ) -> tuple[list[Span], int]:
        """Maps characters to tokens; checks that each trained turn ends with a stop id."""
        spans: list[Span] = []
        straddling = end = 0
        reached = -1
        for piece in pieces:
            if piece.begin == reached:
                begin = end
            else:
                begin, straddles = _first_token(encoding, piece.begin, length, len(ids))
                straddling += straddles
            reached = piece.end
            end = _first_token(encoding, piece.end, length, len(ids))[0]
            if piece.closes and (begin >= end or ids[end - 1] not in self._stops):
                raise RowRefused(
                    "mask", "the trained tokens of a turn do not end with a stop token"
                )
            if begin < end:
                spans.append(Span(begin, end, 1.0, piece.role, piece.message))
        return spans, straddling


def _first_token(encoding: Any, place: int, length: int, tokens: int) -> tuple[int, bool]:
    """(the first token that begins at or after the character `place`, whether the one before it
    reaches over that place)."""
    token = None
    while place < length and (token := encoding.char_to_token(place)) is None:
        place += 1  # a character that the tokenizer's normaliser drops
    if token is None:
        return tokens, False
    if encoding.token_to_chars(token)[0] >= place:
        return token, False
    # Several tokens may stand for one character; all of them begin with it.
    begun = encoding.token_to_chars(token)[0]
    while token < tokens and encoding.token_to_chars(token)[0] == begun:
        token += 1
    return token, True
