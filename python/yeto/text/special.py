# SPDX-License-Identifier: Apache-2.0
"""Keeps text that spells a special token as text.

A message that contains `<|im_end|>` must not end its turn. Before such a row is rendered, the first
character of each spelled token is replaced by a stand-in, so that all special tokens in the
rendered text are the template's own. The text is then tokenized with its original characters, by a
tokenizer that knows the special tokens only under other names. No step changes the text's length.
"""

import re
from array import array
from collections.abc import Collection, Iterable
from functools import cached_property
from itertools import count, groupby
from typing import Any, NamedTuple

from yeto.text.conversation import THINK_TAGS, RowRefused, strings_in
from yeto.text.render import to_json
from yeto.text.tokenizer import TextTokenizer
from yeto.text.tokens import Tokens, tokenize

RULE = "special-token"
# Cuneiform signs: they are printable and have no case, so templates pass them on unchanged.
_FIRST_STAND_IN = 0x12000


class Hidden(NamedTuple):
    """A chat row whose spelled tokens are hidden."""

    row: dict[str, Any]
    spelled: list[str]
    originals: dict[int, str]  # For `str.translate`: what each stand-in stands for.


class SpecialText:
    """The special tokens of a tokenizer, and the `markers` that its template writes between turns,
    which some tokenizers do not call special."""

    def __init__(self, tokenizer: TextTokenizer, markers: Collection[str]) -> None:
        self._backend = tokenizer.backend
        self._added = tokenizer.backend.get_added_tokens_decoder()
        self._ids = {
            token.content: token_id
            for token_id, token in self._added.items()
            if (token.special or token.content in markers) and token.content.strip()
        }
        self._pattern = re.compile(_any_of(self._ids))

    def hide(self, row: dict[str, Any]) -> Hidden | None:
        """None if the row spells no special token. Thinking tags in an answer stay tokens."""
        if not self._pattern.search(text := _all_text(row)):
            return None
        unused = (chr(code) for code in count(_FIRST_STAND_IN) if chr(code) not in text)
        stand_ins: dict[str, str] = {}
        spelled: dict[str, None] = {}

        def replace(match: re.Match[str], kept: Collection[str]) -> str:
            if match[1] in kept:
                return match[0]
            spelled[match[1]] = None
            if match[0] not in stand_ins:
                stand_ins[match[0]] = next(unused)
            return stand_ins[match[0]]

        def hidden(value: Any, kept: Collection[str] = ()) -> Any:
            if isinstance(value, str):
                return self._first_character.sub(lambda match: replace(match, kept), value)
            if isinstance(value, dict):
                kept = THINK_TAGS if value.get("role") == "assistant" else ()
                return {hidden(key): hidden(item, kept) for key, item in value.items()}
            return [hidden(item) for item in value] if isinstance(value, list) else value

        row = hidden(row)
        originals = {ord(stand_in): first for first, stand_in in stand_ins.items()}
        return Hidden(row, list(spelled), originals) if spelled else None

    def tokenize(self, hidden: Hidden, text: str, places: Iterable[int]) -> Tokens:
        """As `tokens.tokenize`, for the rendering of a hidden row. Raises RowRefused."""
        if any(to_json(chr(code), ensure_ascii=True)[1:-1] in text for code in hidden.originals):
            raise _cannot_keep(hidden, "the chat template escapes it")
        backend, names, real_ids = self._renamed
        text = self._pattern.sub(lambda match: names[match[0]], text).translate(hidden.originals)
        ids, edges = tokenize(backend, text, places)
        if not ({self._ids[token] for token in hidden.spelled} - real_ids.keys()).isdisjoint(ids):
            raise _cannot_keep(hidden, "the tokenizer has no other way to write it")
        real = (real_ids.get(token_id, token_id) for token_id in ids)
        return Tokens(list(real) if isinstance(ids, list) else array("I", real), edges)

    @cached_property
    def _first_character(self) -> re.Pattern[str]:
        return re.compile(f"(?=({self._pattern.pattern})).", re.DOTALL)

    @cached_property
    def _renamed(self) -> tuple[Any, dict[str, str], dict[int, int]]:
        """The second tokenizer, its names of the special tokens, and the real id of each of its
        added tokens. It shares the vocabulary with the first."""
        from tokenizers import AddedToken, Tokenizer

        backend = Tokenizer(self._backend.model)
        for part in ("normalizer", "pre_tokenizer", "post_processor"):
            if getattr(self._backend, part) is not None:
                setattr(backend, part, getattr(self._backend, part))
        # Rows hold no NUL. Tokens that differ only in their first character need further marks.
        names, taken = {}, set()
        for text in self._ids:
            marks = (chr(0x10FFFF - n) if n else "\0" for n in count())
            names[text] = next(name for mark in marks if (name := mark + text[1:]) not in taken)
            taken.add(names[text])
        flags = ("single_word", "lstrip", "rstrip", "normalized")
        tokens = {
            token_id: AddedToken(
                names.get(token.content, token.content), **{f: getattr(token, f) for f in flags}
            )
            for token_id, token in self._added.items()
        }
        backend.add_tokens(list(tokens.values()))
        return backend, names, {backend.token_to_id(t.content): i for i, t in tokens.items()}


def note(hidden: Hidden) -> tuple[str, str]:
    return RULE, (
        f"{', '.join(hidden.spelled[:3])} is kept as text; --allow-special-tokens makes it a token"
    )


def _cannot_keep(hidden: Hidden, why: str) -> RowRefused:
    return RowRefused(
        RULE,
        f"{hidden.spelled[0]} cannot be kept as text, because {why}; remove it, or pass "
        "--allow-special-tokens",
    )


def _all_text(row: dict[str, Any]) -> str:
    texts: list[str] = []
    for message in row["messages"]:
        texts += [message["content"]] if len(message) == 2 else strings_in(message)
    if len(row) > 2:
        texts += strings_in([row.get("tools"), row.get("template_args")])
    return "\0".join(texts)


def _any_of(tokens: Iterable[str]) -> str:
    """A pattern for the longest of `tokens`. Grouping them by their first two characters keeps it
    fast with thousands of reserved tokens."""
    groups = [
        re.escape(head) + "(?:" + "|".join(re.escape(token[2:]) for token in group) + ")"
        for head, group in groupby(sorted(tokens, reverse=True), lambda token: token[:2])
    ]
    return "|".join(groups) or "(?!)"
