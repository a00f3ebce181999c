# SPDX-License-Identifier: Apache-2.0
"""What all backends share of --sample-prompt: the prompt's tokens, and the rules of decoding."""

from collections.abc import Sequence
from typing import Any

from yeto.learner.base import BaseFolder
from yeto.text._template_fit import fitted
from yeto.text._template_flags import adds_bos_to_chats, read_overrides, template_arg
from yeto.text.template import ChatTemplate, TemplateOptions
from yeto.text.tokenizer import open_tokenizer

NEW_TOKENS_MAX = 64
REPETITION_PENALTY = 1.1  # Small models fall into loops under plain greedy decoding.


class Chat:
    """Uses the chat template that the training rows were rendered with."""

    def __init__(
        self, base: BaseFolder, recipe: dict[str, Any], template_fit: Sequence[str] = ()
    ) -> None:
        overrides = read_overrides(base.path, recipe)
        self._tokenizer = overrides.with_tokens(open_tokenizer(str(base.path)))
        self._adds_bos = adds_bos_to_chats(recipe)
        arguments = dict(map(template_arg, recipe.get("template_arg", ())))
        source = overrides.template or self._tokenizer.template
        source = source and fitted(source, self._tokenizer, arguments, template_fit)
        options = TemplateOptions(source, arguments, turns_needed=False)
        self._template = ChatTemplate(self._tokenizer, options)
        self.stop_ids = sorted(self._template.stop_ids)

    def prompt_ids(self, prompt: str) -> list[int]:
        """A user's message, up to where the answer begins."""
        text = self._template.render([{"role": "user", "content": prompt}], None, True)
        ids: list[int] = self._tokenizer.backend.encode(text, add_special_tokens=False).ids
        begin = self._tokenizer.begin_id if self._adds_bos else None
        return ids if begin is None or ids[:1] == [begin] else [begin, *ids]

    def decode(self, ids: list[int]) -> str:
        return str(self._tokenizer.backend.decode(ids, skip_special_tokens=True)).strip()
