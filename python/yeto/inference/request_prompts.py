# SPDX-License-Identifier: Apache-2.0
"""The prompt of a request to `yeto serve`. It has the form in which the result was trained,
whatever earlier requests there were."""

from typing import NamedTuple

from yeto.errors import YetoError
from yeto.generation.images import PromptImages
from yeto.inference.models import Models
from yeto.inference.request_images import RequestImages
from yeto.rl.agents.apis.base import Json, check
from yeto.rl.agents.recorder import Request
from yeto.rl.prompts.chat import normalised
from yeto.text.conversation import RowRefused
from yeto.text.images import RowImage

_INSTRUCTIONS = "system", "developer"
_PREFILL_END = "Zjx7Kq81"


class RequestPrompt(NamedTuple):
    text: str
    ids: list[int]
    images: PromptImages | None = None


class PromptForm:
    def __init__(self, models: Models, images: RequestImages) -> None:
        self._chat, self._images = models.chat, images
        self._is_plain = bool(models.why_plain)  # It continues a message without the template.
        # A text to continue is the user's message, as it was in training.
        self._wraps_text = models.result.has_templated_strings
        self._system = models.options.system_prompt  # For conversations that have none.

    def prompt(self, request: Request, is_prefilled: bool) -> RequestPrompt:
        try:
            messages, files = self._images.take(list(map(normalised, request.messages)))
            text = request.text
            if text is None and self._is_plain and not (request.tools or self._system or files):
                if not any(one["role"] in _INSTRUCTIONS for one in messages):
                    text = "".join(one["content"] for one in messages[-1 - is_prefilled :])
                check("messages", text != "", "a list that ends with a text")
            elif text and self._wraps_text and not any(m in text for m in self._chat.model.markers):
                messages, text = [{"role": "user", "content": text}], None
            if text is not None:
                return RequestPrompt(text, self._chat.encode_plain(text))
            return self._templated(request, messages, files, is_prefilled)
        except RowRefused as refused:
            raise YetoError("E_DATA", str(refused)) from None

    def _templated(
        self, request: Request, messages: list[Json], files: list[RowImage], is_prefilled: bool
    ) -> RequestPrompt:
        chat, reader = self._chat, self._images.reader
        if self._system and not any(one["role"] in _INSTRUCTIONS for one in messages[:1]):
            messages = [{"role": "system", "content": self._system}, *messages]
        if is_prefilled:
            check("a prefilled reply", "tool_calls" not in messages[-1], "text, without calls")
            messages[-1]["content"] += _PREFILL_END

        def cut(text: str) -> str:
            return text.rpartition(_PREFILL_END)[0] if is_prefilled else text

        messages = chat.as_trained(messages, request.tools)
        conversation = messages, request.tools, not is_prefilled, request.template_arguments
        text, short = cut(chat.render(*conversation)), chat.encode_chat(*conversation, expand=cut)
        if not files:
            return RequestPrompt(text, short)
        ids = chat.encode_chat(*conversation, expand=lambda one: reader.expand(cut(one), files)[0])
        reader.check_tokens(ids, files)
        return RequestPrompt(text, ids, PromptImages(reader, files, len(ids), short))
