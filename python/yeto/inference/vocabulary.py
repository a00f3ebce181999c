# SPDX-License-Identifier: Apache-2.0
"""A tokenizer as llguidance sees it: the bytes of each token, and which tokens are special."""

import json
import re
from collections.abc import Sequence
from functools import cache, cached_property
from typing import Any

from yeto.rl.prompts.chat import ChatTokenizer


class Vocabulary:
    """Its first use takes a second."""

    def __init__(self, chat: ChatTokenizer) -> None:
        self._chat = chat

    def bytes_of(self, token: int) -> bytes:
        return bytes(self._tokenizer.decode_bytes([token]))

    def split(self, text: str) -> Sequence[str]:
        """Ordinary text and special tokens in turn."""
        return re.split(f"({'|'.join(map(re.escape, self._special)) or '(?!)'})", text)

    def literal(self, text: str) -> str:
        """For a grammar's rule, in which a string matches no special token."""
        parts = list(self.split(text))
        parts[::2] = (one and json.dumps(one, ensure_ascii=False) for one in parts[::2])
        parts[1::2] = (f"<[{self._special[one]}]>" for one in parts[1::2])
        return " ".join(parts)

    @cached_property
    def _special(self) -> dict[str, int]:
        added = self._chat.tokenizer.added_tokens().items()
        return {text: i for i, text in added if self._tokenizer.is_special_token(i)}

    @cached_property
    def _tokenizer(self) -> Any:
        from llguidance import LLTokenizer

        return LLTokenizer(self._chat.tokenizer.backend.to_str(), slices=[])


vocabulary_of = cache(Vocabulary)
