# SPDX-License-Identifier: Apache-2.0
"""The text of tokens for people, in pieces. Nothing is trained from it."""

import os
import struct
import sys
from array import array
from collections.abc import Sequence
from typing import Any

# Stands where a request for rows has their number.
DECODE_HEAD = b"\xff\xff\xff\xff"
# Decoding takes about 100 bytes a token, so a long row is decoded in blocks of about this many.
_BLOCK = 1 << 16


def text_pieces(backend: Any, ids: Sequence[int], cuts: Sequence[int]) -> list[str]:
    """`ids` cut before each of `cuts`: the text of each piece as it stands in that of the whole.

    Tokens are never decoded alone: some tokenizers drop a blank at the beginning, and a character
    may reach over several tokens. It then belongs to the piece that completes it.
    """
    pieces: list[list[str]] = [[]]
    begin = 0
    while True:
        end = min(begin + _BLOCK, len(ids))
        while end < len(ids) and "\ufffd" in backend.decode([ids[end - 1]]):
            end += 1  # The token holds only a part of a character.
        # The last token of the block before is the context, and its text is dropped.
        start = max(0, begin - 1)
        inside = [cut - start for cut in cuts if begin <= cut and (cut < end or end == len(ids))]
        _, first, *others = _decode(backend, list(ids[start:end]), [begin - start, *inside])
        pieces[-1].append(first)
        pieces += [[text] for text in others]
        if end == len(ids):
            return ["".join(parts) for parts in pieces]
        begin = end


def _decode(backend: Any, ids: list[int], cuts: list[int]) -> list[str]:
    whole = backend.decode(ids, skip_special_tokens=False)
    places = [0]
    for cut in cuts:
        part = backend.decode(ids[:cut], skip_special_tokens=False)
        places.append(max(places[-1], len(os.path.commonprefix([whole, part]))))
    places.append(len(whole))
    return [whole[begin:end] for begin, end in zip(places, places[1:], strict=False)]


def answer_decode(backend: Any, frame: bytes) -> bytes:
    """The reply to DECODE_HEAD, u32 tokens, ids, u32 cuts, places: the head, u32 pieces, texts."""
    lists: list[Sequence[int]] = []
    place = 4
    for _ in range(2):
        (count,) = struct.unpack_from("<I", frame, place)
        place += 4
        numbers = array("I", frame[place : place + 4 * count])
        if sys.byteorder == "big":
            numbers.byteswap()
        lists.append(numbers)
        place += 4 * count
    texts = [text.encode(errors="replace") for text in text_pieces(backend, *lists)]
    parts = [DECODE_HEAD, struct.pack("<I", len(texts))]
    parts += [struct.pack("<I", len(text)) + text for text in texts]
    return b"".join(parts)
