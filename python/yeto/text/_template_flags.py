# SPDX-License-Identifier: Apache-2.0
"""Resolves --chat-template and --special-token for a tokenizer.

`flags` is `Options.recipe`, or the fields of `TextOptions`, which have the same names.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.text._call_format import inner_template
from yeto.text._template_fit import unfitted
from yeto.text._template_formats import AXOLOTL, LLAMA_FACTORY, MODELS_OWN, Format
from yeto.text._template_jinja import write_template
from yeto.text.tokenizer import TextTokenizer, open_tokenizer

_FALLBACK = "tokenizer_default_fallback_"
NAMES = {*AXOLOTL, *LLAMA_FACTORY, *MODELS_OWN}


@dataclass(frozen=True)
class Overrides:
    """What the flags change in a tokenizer."""

    template: str | None = None  # Jinja.
    tokens: dict[str, str] = field(default_factory=dict)  # bos_token and eos_token.
    turn_ends: tuple[str, ...] = ()  # Each eot_token.

    def stop_ids(self, tokenizer: TextTokenizer) -> list[int]:
        stops = filter(None, [self.tokens.get("eos_token"), *self.turn_ends])
        return [tokenizer.backend.token_to_id(token) for token in stops]

    def with_tokens(self, tokenizer: TextTokenizer) -> TextTokenizer:
        ids = {name: tokenizer.backend.token_to_id(token) for name, token in self.tokens.items()}
        begin = tokenizer.begin_id
        return replace(
            tokenizer,
            named=tokenizer.named | self.tokens,
            begin_id=None if begin is None else ids.get("bos_token", begin),
            end_id=ids.get("eos_token", tokenizer.end_id),
            end_ids=tokenizer.end_ids.union(self.stop_ids(tokenizer)),
        )


def read_overrides(model: Path, flags: Mapping[str, Any]) -> Overrides:
    """As `resolve`, for a model folder, and a --chat-template that may be a file."""
    value = flags.get("chat_template")
    if not (value or flags.get("special_token") or flags.get("conventions")):
        return Overrides()
    if value:
        is_inline = value.removeprefix(_FALLBACK) in NAMES or "{{" in value or "{%" in value
        if os.path.isfile(value) or not is_inline:
            flags = {**flags, "chat_template": _read_template(value)}
    return resolve(open_tokenizer(str(model)), flags)


def resolve(tokenizer: TextTokenizer, flags: Mapping[str, Any]) -> Overrides:
    """`chat_template` is Jinja or a name. Raises YetoError."""
    overrides = _resolve(tokenizer, flags)
    own = tokenizer.template or ""
    # A result has the template that these flags name, perhaps fitted or with a call format.
    plain = inner_template(unfitted(own))
    if overrides.template and plain != own and overrides.template in plain:
        return replace(overrides, template=own)
    return overrides


def _resolve(tokenizer: TextTokenizer, flags: Mapping[str, Any]) -> Overrides:
    given = _special_tokens(tokenizer, flags)
    value = flags.get("chat_template")
    conventions = flags.get("conventions")
    if value is None and conventions == "llama-factory":
        value = _FALLBACK + "empty"
    name = (value or "").removeprefix(_FALLBACK)
    if name not in NAMES:
        return replace(given, template=value)
    if tokenizer.template and value != name:
        return given
    if name in MODELS_OWN and MODELS_OWN[name] in (tokenizer.template or ""):
        return given
    llama_factory = conventions == "llama-factory" or name not in AXOLOTL
    format = _format(name, llama_factory)
    if format.suffix and not format.stop and conventions != "llama-factory":
        hint = "remove the flag to use the model's own template, or add --conventions llama-factory"
        what = f"LLaMA-Factory's {name} has no stop token between turns"
        raise YetoError("E_CONFLICT", what, f"--chat-template {name}", hint)
    if format.stop and conventions != "axolotl":  # Axolotl trains a missing marker as text.
        _require_token(tokenizer, format.stop, f"--chat-template {name}")
    if format.stop_is_eos and conventions == "llama-factory":
        given = replace(given, tokens={"eos_token": format.stop} | given.tokens)
    if conventions != "axolotl" or not is_preference(flags):
        format = replace(format, preference_prompt="")
    last_only = is_preference(flags) or flags.get("train_on") == "last"
    return replace(given, template=write_template(name, format, llama_factory, last_only))


def template_arg(text: str) -> tuple[str, Any]:
    """The name and the value of a --template-arg. A value that is not JSON is text."""
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise YetoError("E_TYPE", f"--template-arg takes NAME=VALUE, not {text!r}")
    with suppress(ValueError):
        return name, json.loads(value)
    return name, value


def is_preference(flags: Mapping[str, Any]) -> bool:
    return flags.get("training_mode") in ("dpo", "kto")


def adds_bos_to_chats(flags: Mapping[str, Any]) -> bool:
    """Whether a conversation gets the tokenizer's BOS token even if the template writes none."""
    conventions = flags.get("conventions")
    return not conventions or (conventions == "axolotl" and is_preference(flags))


def _read_template(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        hint = f"pass a Jinja file, or one of: {', '.join(sorted(NAMES))}"
        what = f"the chat template cannot be read: {error}"
        raise YetoError("E_DATA", what, "--chat-template", hint) from error


def _format(name: str, llama_factory: bool) -> Format:
    table = LLAMA_FACTORY if llama_factory else AXOLOTL
    if name not in table:
        raise YetoError(
            "E_MODEL",
            f"{name} stands for one model's own chat template, but this tokenizer has another",
            f"--chat-template {name}",
            "remove the flag to use the tokenizer's template, or pass a Jinja file",
        )
    return table[name]


def _special_tokens(tokenizer: TextTokenizer, flags: Mapping[str, Any]) -> Overrides:
    tokens: dict[str, str] = {}
    turn_ends = []
    for word in flags.get("special_token", ()):
        name, _, token = word.partition("=")
        where = f"--special-token {word}"
        if name not in ("bos_token", "eos_token", "eot_token", "added_token") or not token:
            hint = "write eos_token=TOKEN, bos_token=TOKEN, eot_token=TOKEN or added_token=TOKEN"
            raise YetoError("E_USAGE", "this is not a special token with a value", where, hint)
        _require_token(tokenizer, token, where)
        if name == "added_token":
            continue
        if name == "eot_token":
            turn_ends.append(token)
        elif tokens.setdefault(name, token) != token:
            raise YetoError("E_CONFLICT", f"{name} is given twice", where, "remove one of them")
    return Overrides(None, tokens, tuple(turn_ends))


def _require_token(tokenizer: TextTokenizer, token: str, where: str) -> None:
    # Transformers would turn an ordinary token into an added one, and so split text differently.
    if token not in tokenizer.added_tokens().values():
        raise YetoError(
            "E_MODEL",
            f"{token} is not a special or added token in the model's vocabulary",
            where,
            "choose one that fits the model, or add the token to a copy of its tokenizer and "
            "pass --train-modules embed_tokens,lm_head",
        )
