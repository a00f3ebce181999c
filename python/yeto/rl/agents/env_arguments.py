# SPDX-License-Identifier: Apache-2.0
"""Reads the settings of --rl-env-arg."""

import dataclasses
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, get_args, get_type_hints

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.options import Options


def env_arguments(options: Options) -> dict[str, Any]:
    return parse_settings(options.rl_env_arg or ())


def parse_settings(words: Iterable[str]) -> dict[str, Any]:
    """`a.b=1` gives {"a": {"b": 1}}. Raises YetoError."""
    settings: dict[str, Any] = {}
    for word in words:
        name, equals, text = word.partition("=")
        *outer, last = name.split(".")
        if not (equals and last and all(outer)):
            what = f"--rl-env-arg {name} is not of the form NAME=VALUE"
            raise YetoError("E_TYPE", what, hint="for example topk=3 or taskset.split=train")
        place = settings
        for key in outer:
            if not isinstance(place := place.setdefault(key, {}), dict):
                what = f"--rl-env-arg sets both {key} and {name}"
                raise YetoError("E_CONFLICT", what, hint="remove one of them")
        try:
            place[last] = parse_json(text)
        except ValueError:
            place[last] = {"True": True, "False": False, "None": None}.get(text, text)
    return settings


class _Config(dict[str, Any]):
    """Read by key or by attribute, like the OmegaConf object that SkyRL passes."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"env_config has no {name}; pass --rl-env-arg {name}=VALUE")
        return _Config(self[name]) if isinstance(self[name], dict) else self[name]


def env_config(kind: type[Any], settings: dict[str, Any]) -> Any:
    """For a class of skyrl-gym: the dataclass that its constructor names, or else a dictionary."""
    hint = None
    with suppress(NameError, TypeError):
        hint = get_type_hints(kind.__init__).get("env_config")
    for one in (hint, *get_args(hint)):
        if isinstance(one, type) and dataclasses.is_dataclass(one):
            return one(**settings)
    return _Config(settings)
