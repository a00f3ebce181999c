# SPDX-License-Identifier: Apache-2.0
"""Tells instruction-tuned models from base models, many of which ship a chat template too."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from yeto.text.template import ChatTemplate
from yeto.text.tokenizer import TextTokenizer, optional_json

# A folder's name says nothing, because users choose it.
_NAME_IN_HUB_CACHE = re.compile(r"/models--[^/]+?--([^/]+)/snapshots/")


class ChatModel(NamedTuple):
    """What src/yeto/data/rows/prompt_format.h needs to know of a model."""

    refusal: str = ""  # Why string prompts get no template; empty for an instruction-tuned model.
    markers: Sequence[str] = ()  # A prompt that has one of these is in the template already.


def chat_model(tokenizer: TextTokenizer, template: ChatTemplate | None) -> ChatModel:
    """A template other than the tokenizer's own is the user's choice, and is always used."""
    if template is None:
        return ChatModel("the model has no chat template")
    if template.source == tokenizer.template and (sign := _sign_of_base(tokenizer, template)):
        return ChatModel(f"this is a base model: {sign}")
    markers = {*template.markers, template.generation_prompt.strip()}
    return ChatModel("", sorted(marker for marker in markers if len(marker) > 2))


def _sign_of_base(tokenizer: TextTokenizer, template: ChatTemplate) -> str:
    name = _NAME_IN_HUB_CACHE.search(tokenizer.place)
    words = set(re.split("[-_]", name[1].lower())) if name else set()
    if words & {"instruct", "it", "chat", "sft", "dpo"}:
        return ""
    if words & {"base", "pt"}:
        return "its name says so"
    if unknown := template.stop_ids - tokenizer.end_ids:
        return f"it does not stop at {tokenizer.text_of(min(unknown))}"
    # RL adds the template's stop token to its result, also if the prompts were plain text.
    manifest = optional_json(Path(tokenizer.place, "yeto_manifest.json"))
    if trained_prompt_format(manifest) == "text" and template.answer_ids - {tokenizer.end_id}:
        return "it was trained on plain text"
    return ""


def trained_prompt_format(manifest: Mapping[str, Any]) -> str | None:
    """The form in which all prompts of a result were trained: "chat" or "text". None if they had
    several, or if its manifest does not say."""
    forms = {one.get("prompt_format") for one in manifest.get("data") or ()} - {None}
    return forms.pop() if len(forms) == 1 else None
