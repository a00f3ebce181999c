# SPDX-License-Identifier: Apache-2.0
"""Reads verl's tool config file, without importing the tools."""

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yeto.errors import YetoError

_INTERPOLATION = re.compile(r"\$\{(?:oc\.env: *(\w+) *(?:,([^{}]*))?\})?")
_EXPONENT = re.compile(r"[-+]?\d+(\.\d*)?[eE][-+]?\d+$")  # A number for OmegaConf, not for PyYAML.
_FORM = "write `tools:` with a list of class_name, config and tool_schema, as for verl"


@dataclass(frozen=True)
class ToolEntry:
    class_name: str
    config: dict[str, Any]
    schema: dict[str, Any] | None  # None if the class has its own.


def has_functions(path: Path | str) -> bool:
    """Whether the file is what verl calls `function_tool_path`, and so lists no classes."""
    return str(path).endswith(".py")


def read_tools(path: Path) -> list[ToolEntry]:
    """Interpolations stay as written; see `resolved`. Raises YetoError."""
    import yaml

    if has_functions(path):
        return []

    class Loader(yaml.SafeLoader):
        pass

    Loader.add_implicit_resolver("tag:yaml.org,2002:float", _EXPONENT, list("-+0123456789"))
    try:
        content = yaml.load(path.read_bytes(), Loader)
    except OSError as error:
        what = f"the file of --tool-config-path cannot be read: {error.strerror}"
        hint = "a relative path starts in the directory that you launch from"
        raise YetoError("E_NOT_FOUND", what, str(path), hint) from None
    except yaml.YAMLError as error:  # Its text quotes the file, which may hold a key.
        mark = getattr(error, "problem_mark", None)
        where = f"{path}:{mark.line + 1}" if mark else str(path)
        raise YetoError("E_CONFIG", "the tool config is not valid YAML", where, _FORM) from None
    tools = content.get("tools") if isinstance(content, dict) else None
    if not tools or not isinstance(tools, list):
        raise YetoError("E_CONFIG", "the tool config lists no tools", str(path), _FORM)
    return [_entry(tool, f"{path}, tool {index + 1}") for index, tool in enumerate(tools)]


def _entry(tool: Any, where: str) -> ToolEntry:
    match tool:
        case {"class_name": str(name)} if isinstance(config := tool.get("config") or {}, dict):
            schema = tool.get("tool_schema")
        case _:
            what = "a tool needs a class_name, and a config that is a mapping"
            raise YetoError("E_CONFIG", what, where, _FORM)
    if (kind := config.get("type", "native")) != "native":
        hint = "for MCP tools, use an OpenEnv server with --rl-env URL"
        raise YetoError("E_CONFIG", f"tools of the type {kind} are not supported", where, hint)
    match schema:
        case None | {"function": {"name": str()}}:
            return ToolEntry(name, config, schema)
    raise YetoError("E_CONFIG", "the tool_schema has no function.name", where, _FORM)


def variables_in(tools: list[ToolEntry]) -> set[str]:
    return {name for name, _ in _INTERPOLATION.findall(repr(tools)) if name}


def resolved(value: Any) -> Any:
    """Replaces each ${oc.env:NAME} and ${oc.env:NAME,DEFAULT}. Raises YetoError."""
    if isinstance(value, dict):
        return {name: resolved(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(resolved, value))
    return _INTERPOLATION.sub(_variable, value) if isinstance(value, str) else value


def _variable(match: re.Match[str]) -> str:
    name, default = match.groups()
    if name is None:
        what = "the tool config has an interpolation other than ${oc.env:NAME}"
        raise YetoError("E_CONFIG", what, hint="write the value out")
    if name not in os.environ and default is None:
        what = f"the tool config reads the variable {name}, which is not set"
        raise YetoError("E_CONFIG", what, hint=f"export it, and add --reward-env {name}")
    return os.environ[name] if name in os.environ else str(default).strip(" '\"")
