# SPDX-License-Identifier: Apache-2.0
"""Finds prompts that have other tokens alone, as a server sees them, than before their answer.

That happens in two ways. A token may reach from the prompt into the answer, as " good" does after
"Mood: ". Or the prompt ends in white space, which tokenizers split by what follows it.
"""

from collections.abc import Sequence
from typing import Any

from yeto.text.tokens import Tokens, tokenize

_CONTEXT_CHARACTERS, _ANSWER_CHARACTERS = 128, 32
_CACHED_ENDINGS_MAX = 1 << 16


class PromptBoundary:
    """Tokenizes only the end of a prompt again, and each distinct ending only once."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._differs: dict[tuple[int, ...], bool] = {}  # By the last ids of the prompt.

    def differing(self, text: str, tokens: Tokens, ends: Sequence[int]) -> list[int]:
        """Those of `ends` whose prompt differs. `tokens` has an edge at each of them."""
        return [end for end in ends if end and self._differs_alone(text, tokens, end)]

    def changes_tokens(self, text: str, end: int) -> bool:
        """The same for one prompt in a text that is not tokenized yet."""
        before = text[max(0, end - _CONTEXT_CHARACTERS) : end]
        around = before + text[end : end + _ANSWER_CHARACTERS]
        tokens = tokenize(self._backend, around, [len(before)])
        return bool(self.differing(around, tokens, [len(before)]))

    def _differs_alone(self, text: str, tokens: Tokens, end: int) -> bool:
        edge = tokens.edges[end]
        if edge.holding < edge.after:
            return True
        if not text[end - 1].isspace():
            return False
        ending = tuple(tokens.ids[max(0, edge.after - 3) : edge.after])
        if ending not in self._differs:
            if len(self._differs) >= _CACHED_ENDINGS_MAX:
                self._differs.clear()
            alone = tokenize(self._backend, text[max(0, end - _CONTEXT_CHARACTERS) : end], ())
            self._differs[ending] = tuple(alone.ids[-1:]) != ending[-1:]
        return self._differs[ending]
