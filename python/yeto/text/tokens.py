# SPDX-License-Identifier: Apache-2.0
"""Tokenizes one text and finds the tokens at given character positions.

The `tokenizers` library needs about 280 bytes for each character it is given, so a long text is
tokenized in overlapping windows. Two windows are joined only where both give the same tokens.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from itertools import pairwise
from typing import Any, NamedTuple

WINDOW = 1 << 17  # characters
# The context that a window has on each side of a joint.
_MARGIN = 1 << 10
# In a long run of one character the tokens depend on where a window starts, so several are tried.
_STARTS = 64


class Edge(NamedTuple):
    """The tokens at a character position. The two differ if a token reaches across it."""

    holding: int  # The first token that holds this character or a later one.
    after: int  # The first token that holds no earlier character.


class Tokens(NamedTuple):
    ids: MutableSequence[int]  # An array for a long text.
    edges: dict[int, Edge]


# `tokenize` for one tokenizer.
Tokenize = Callable[[str, Iterable[int]], Tokens]


class _Window(NamedTuple):
    """An encoding of the text from `start` on. Its tokens [first, last) count, and they end at the
    character `end` of the text."""

    encoding: Any
    start: int
    first: int
    last: int
    end: int


def tokenize(backend: Any, text: str, places: Iterable[int]) -> Tokens:
    """The ids of `text`, without added special tokens, and the edge at each of `places`."""
    if len(text) <= WINDOW:
        encoding = _encode(backend, text)
        return Tokens(encoding.ids, {at: _edge(encoding, at, len(text)) for at in places})
    ids, edges = array("I"), {}
    waiting = sorted(places, reverse=True)
    for encoding, start, first, last, end in _windows(backend, text):
        shift = len(ids) - first
        while waiting and waiting[-1] < end:
            place = waiting.pop()
            edge = _edge(encoding, place - start, end - start)
            edges[place] = Edge(*(min(token, last) + shift for token in edge))
        ids.extend(encoding.ids[first:last])
    return Tokens(ids, edges | dict.fromkeys(waiting, Edge(len(ids), len(ids))))


def tokenize_parts(
    encode: Tokenize,
    text: str,
    splits: Iterable[int],
    places: Iterable[int],
    continues: bool = False,
) -> Tokens:
    """As `encode`, but the parts between `splits` are tokenized separately. With `continues`, the
    later ones get no space before them, which SentencePiece adds to the start of a text."""
    ids = array("I")
    edges = {}
    ordered = sorted(places)
    for begin, end in pairwise(sorted({0, *splits, len(text)})):
        inside = ordered[bisect_left(ordered, begin) : bisect_left(ordered, end)]
        own = text[begin:end], [place - begin for place in inside]
        part = _continuation(encode, *own) if continues and begin else encode(*own)
        for place, edge in part.edges.items():
            edges[begin + place] = Edge(len(ids) + edge.holding, len(ids) + edge.after)
        ids.extend(part.ids)
    edges[len(text)] = Edge(len(ids), len(ids))
    return Tokens(ids if len(text) > WINDOW else ids.tolist(), edges)


def _continuation(encode: Tokenize, text: str, places: list[int]) -> Tokens:
    """Tokenizes the text after a character that does not merge with it, and removes that again."""
    for lead in "\n0":
        ids, edges = encode(lead + text, [1, *(place + 1 for place in places)])
        if (count := edges[1].holding) == edges[1].after:
            moved = {at: Edge(*(token - count for token in edges[at + 1])) for at in places}
            return Tokens(ids[count:], moved)
    return encode(text, places)


def _encode(backend: Any, text: str) -> Any:
    return backend.encode(text, add_special_tokens=False)


def _edge(encoding: Any, place: int, length: int) -> Edge:
    token = None
    while place < length and (token := encoding.char_to_token(place)) is None:
        place += 1  # The tokenizer's normalizer drops this character.
    if token is None:
        return Edge(len(encoding), len(encoding))
    after, begun = token, encoding.token_to_chars(token)[0]
    # Several tokens may stand for one character; all of them begin with it.
    while begun < place and after < len(encoding) and encoding.token_to_chars(after)[0] == begun:
        after += 1
    return Edge(token, after)


def _windows(backend: Any, text: str) -> Iterator[_Window]:
    start, first, size = 0, 0, WINDOW
    while start + size < len(text):
        part = text[start : start + size]
        encoding = _encode(backend, part)
        last = _token_before(encoding, size - _MARGIN, size)
        joint = _joint(backend, part, encoding, last) if last > first else None
        if joint is None:
            size *= 2
            continue
        yield _Window(encoding, start, first, last, start + encoding.token_to_chars(last)[0])
        start, first, size = start + joint[0], joint[1], WINDOW
    encoding = _encode(backend, text[start:])
    yield _Window(encoding, start, first, len(encoding), len(text))


def _token_before(encoding: Any, place: int, length: int) -> int:
    """The token at `place`, or the nearest before it that starts a new character."""
    token = min(_edge(encoding, place, length).holding, len(encoding) - 1)
    while token > 0 and encoding.token_to_chars(token - 1)[1] > encoding.token_to_chars(token)[0]:
        token -= 1
    return token


def _joint(backend: Any, part: str, encoding: Any, last: int) -> tuple[int, int] | None:
    """Where in `part` a window can start that gives the same tokens from `last` on, and how many
    tokens it has before those. None if there is no such place."""
    place, tail = encoding.token_to_chars(last)[0], encoding.ids[last:]
    near = encoding.token_to_chars(_token_before(encoding, max(0, place - _MARGIN), place))[0]
    for start in range(near, max(0, near - _STARTS), -1):
        other = _encode(backend, part[start:])
        first = len(other) - len(tail)
        if other.ids[first:] == tail and other.token_to_chars(first)[0] == place - start:
            return start, first
    return None
