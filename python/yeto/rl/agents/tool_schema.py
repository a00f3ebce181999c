# SPDX-License-Identifier: Apache-2.0
"""Describes a method as a tool, from its annotations and its Google-style docstring. The result is
that of Transformers' `get_json_schema`, which cannot be used here because it imports torch."""

import inspect
import json
import re
import textwrap
import types
import typing
from collections.abc import Callable
from functools import cache
from typing import Any

_TYPES = {
    str: "string", int: "integer", float: "number", bool: "boolean",
    list: "array", tuple: "array", dict: "object", type(None): "null",
}  # fmt: skip


@cache
def tool_schema(method: Callable[..., Any]) -> dict[str, Any]:
    """Raises NameError for an annotation that names an unknown type."""
    text = inspect.getdoc(method) or ""
    description, *rest = re.split(r"^\s*(Args|Returns|Raises):", text, flags=re.MULTILINE)
    sections = dict(zip(rest[::2], rest[1::2], strict=True))
    listed = textwrap.dedent(sections.get("Args", ""))  # Deeper lines continue an entry.
    entries = re.split(r"^(\w+)(?: *\([^()\n]*\))?:", listed, flags=re.MULTILINE)
    notes = dict(zip(entries[1::2], entries[2::2], strict=True))
    hints = typing.get_type_hints(method)
    parameters: dict[str, Any] = {"type": "object", "properties": {}}
    for name, parameter in inspect.signature(method).parameters.items():
        if name == "self" or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        note = _described(" ".join(notes[name].split())) if name in notes else {}
        parameters["properties"][name] = _type_schema(hints.get(name, Any)) | note
        if parameter.default is parameter.empty:
            parameters.setdefault("required", []).append(name)
    function = {
        "name": method.__name__,
        "description": description.strip(),
        "parameters": parameters,
    }
    if "return" in hints:
        note = {"description": sections["Returns"].strip()} if "Returns" in sections else {}
        function["return"] = _type_schema(hints["return"]) | note
    return {"type": "function", "function": function}


def _described(text: str) -> dict[str, Any]:
    if found := re.fullmatch(r"(.*?) *\(choices: *(\[.*\])\)", text, flags=re.IGNORECASE):
        return {"enum": json.loads(found[2]), "description": found[1]}
    return {"description": text}


def _type_schema(hint: Any) -> dict[str, Any]:
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        kinds = [_type_schema(one) for one in arguments if one is not type(None)]
        either = kinds[0] if len(kinds) == 1 else {"type": sorted(k.get("type", "") for k in kinds)}
        return either | ({"nullable": True} if type(None) in arguments else {})
    if origin is typing.Literal:
        return _type_schema(type(arguments[0])) | {"enum": list(arguments)}
    schema: dict[str, Any] = {} if hint is Any else {"type": _TYPES.get(origin, "object")}
    if arguments and origin in (list, dict):
        schema["items" if origin is list else "additionalProperties"] = _type_schema(arguments[-1])
    return schema
