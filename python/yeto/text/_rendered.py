# SPDX-License-Identifier: Apache-2.0
"""A row between rendering and tokenization."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from yeto.text.images import RowImage
from yeto.text.spans import Piece
from yeto.text.special import Hidden


class Rendered(NamedTuple):
    """One text to tokenize. Positions count its characters, or its `ids` if those are given."""

    text: str
    pieces: Sequence[Piece]  # What is trained.
    end: int | None = None  # An id to append.
    stops: Collection[int] = ()  # The ids that close a turn.
    hidden: Hidden | None = None
    images: Sequence[tuple[int, int, RowImage]] | None = None  # With their positions.
    prompt_ends: Sequence[int] = ()  # Where a server would start to generate.
    splits: Sequence[int] = ()  # The parts between these positions are tokenized separately.
    answers: Sequence[tuple[int, int]] = ()  # For --overlong turns; by default, what is trained.
    ids: list[int] | None = None
    notes: Sequence[tuple[str, str]] = ()
