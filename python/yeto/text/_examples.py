# SPDX-License-Identifier: Apache-2.0
"""Cuts a conversation into examples in which each trained turn follows the prompt of a server.

Most conversations are one example. An example ends at a turn if the text or the tokens up to that
turn change when the conversation continues. The next example has the same messages as context.
"""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import takewhile
from typing import Any, NamedTuple

from yeto.text.conversation import THINK_CLOSE, THINK_OPEN, Message
from yeto.text.spans import HEADER_END, PROMPT_END, REASONING, Located, Piece, pieces_from
from yeto.text.template import ChatTemplate


class Example(NamedTuple):
    """The first `length` messages of a conversation, rendered."""

    length: int
    text: str
    pieces: list[Piece]  # What is trained.
    prompt_ends: list[int]  # For each trained turn, the character at which generation starts.
    lost_reasoning: bool = False  # The last turn has reasoning, which its prompt rules out.


def examples(
    template: ChatTemplate,
    messages: list[Message],
    tools: Any,
    trained: tuple[int, ...],
    changes_tokens: Callable[[str, int], bool],
) -> Iterator[Example]:
    """Last example first. Each turn of `trained` is in one. `changes_tokens` says whether a text
    has other tokens before a character than it has without the rest. Raises RowRefused."""
    while trained:
        found = template.locate(messages, tools, trained)
        ends = _prompt_ends(found, trained, changes_tokens)
        if ends:
            first = trained[-len(ends)]
            pieces = [one for one in found.pieces if one.message >= first and one.begin < one.end]
            yield Example(len(messages), found.text, pieces, ends)
            trained = trained[: -len(ends)]
        elif trained[-1] == len(messages) - 1:
            yield _after_own_prompt(template, messages, tools, found)
            trained = trained[:-1]
        messages = messages[: trained[-1] + 1] if trained else []


def _prompt_ends(
    found: Located, trained: tuple[int, ...], changes_tokens: Callable[[str, int], bool]
) -> list[int]:
    """Of the latest turns that this text can train together."""
    ends = {piece.message: piece.begin for piece in found.pieces if piece.role == PROMPT_END}

    def is_served(index: int) -> bool:
        # The last turn can be tokenized apart from its prompt, since no later prompt contains it.
        is_last = index == trained[-1]
        return index in ends and (is_last or not changes_tokens(found.text, ends[index]))

    return sorted(ends[index] for index in takewhile(is_served, reversed(trained)))


def _after_own_prompt(
    template: ChatTemplate, messages: list[Message], tools: Any, found: Located
) -> Example:
    """For a last turn whose rendering does not begin with its prompt: that prompt, and the turn."""
    last = len(messages) - 1
    header, *pieces = (piece for piece in found.pieces if piece.message == last)
    assert header.role == HEADER_END
    prompt = template.render(messages[:last], tools, generation_prompt=True)
    turn = found.text[header.end : pieces[-1].end]
    reasoning, closing, answer = turn.partition(THINK_CLOSE)
    added, lost_reasoning = "", False
    if prompt.rstrip().endswith(THINK_CLOSE) and closing:
        turn, lost_reasoning = answer.lstrip(), bool(reasoning.replace(THINK_OPEN, "").strip())
    elif prompt.rstrip().endswith(THINK_OPEN) and closing:
        turn = turn.lstrip().removeprefix(THINK_OPEN).lstrip()
    elif prompt.rstrip().endswith(THINK_OPEN):  # The model has to close the block by itself.
        added = THINK_CLOSE + ("\n\n" if prompt.endswith("\n") else "")
    start = pieces[-1].end - len(turn)
    shift = len(prompt) + len(added) - start
    pieces = [
        replace(piece, begin=piece.begin + shift, end=piece.end + shift)
        for piece in pieces_from(pieces, start)
    ]
    if added and REASONING not in template.untrained:
        pieces.insert(0, Piece(len(prompt), len(prompt) + len(added), REASONING, last))
    return Example(len(messages), prompt + added + turn, pieces, [len(prompt)], lost_reasoning)
