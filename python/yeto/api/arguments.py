# SPDX-License-Identifier: Apache-2.0
"""Turns keywords into a command line. The executable checks the names and values."""

import json
import os
import sys
from collections.abc import Iterator, Mapping
from numbers import Real
from typing import Any

from yeto._core.flags import flags_of
from yeto.api.rows import as_sources
from yeto.errors import YetoError, install_hint

ROW_FLAGS = ("data", "val-data")
# Flags that would change what a function returns, with what to do instead.
REFUSED = {
    "wait": "call wait() on the run",
    "follow": "call wait() on the run",
    "dry-run": "use the yeto command; yeto.shape() checks and plans a run without starting it",
    "apply": "pass the same keywords to yeto.launch()",
    **dict.fromkeys(["json", "help", "schema", "print-config", "explain"], "use the yeto command"),
}


def arguments(command: str, flags: Mapping[str, object]) -> Iterator[str]:
    """None leaves a flag out."""
    table = flags_of(command)
    for keyword, value in flags.items():
        name = keyword.replace("_", "-")
        flag = table.get(name)
        if name in REFUSED and (value is None or value is False):
            continue
        if name in REFUSED or len(name) == 1:
            what = f"{keyword} is not a keyword in Python"
            raise YetoError("E_USAGE", what, hint=REFUSED.get(name, "use the flag's full name"))
        if flag is None:  # The executable suggests another name.
            yield f"--{name}="
        elif flag["type"] == "bool" and isinstance(value, bool):
            yield f"--{name}" if value else f"--no-{name}"
        elif isinstance(value, bool) and flag["choices"]:
            yield f"--{name}={json.dumps(value)}"
        elif value is not None:
            value = as_sources(keyword, value) if flag["name"] in ROW_FLAGS else value
            if flag["value_name"].startswith("MODULE:"):
                value = _named(value, flags.get("reward_env"))
            if isinstance(value, Mapping) and "=" in flag["value_name"]:
                texts = [f"{key}={_setting(keyword, one)}" for key, one in value.items()]
            elif isinstance(value, list | tuple) and (flag["repeats"] or flag["comma_list"]):
                texts = [_text(keyword, one) for one in value]
            else:
                texts = [_text(keyword, value)]
            for text in texts if flag["repeats"] else [",".join(texts)]:
                yield f"--{name}={text}"


def _setting(keyword: str, value: object) -> str:
    is_json = value is None or isinstance(value, int | float | list | tuple | dict)
    try:
        return json.dumps(value) if is_json else _text(keyword, value)
    except (TypeError, ValueError) as error:
        raise YetoError("E_TYPE", str(error), keyword, "use values that JSON has") from None


def _text(keyword: str, value: object) -> str:
    if isinstance(value, str | os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, Real) and not isinstance(value, bool):
        return str(value).removesuffix(".0")  # For tokens=1e9.
    if hasattr(value, "save_pretrained"):
        what = f"{keyword} takes a folder or a Hub ID, not a loaded {type(value).__name__}"
        raise YetoError("E_TYPE", what, hint="call its save_pretrained(), and pass that folder")
    if callable(value) and (name := _import_name(value)):
        return name
    what = f"{keyword} does not take a value of type {type(value).__name__}"
    raise YetoError("E_TYPE", what, hint="write it as on the command line")


def _named(code: object, reward_env: Any) -> object:
    """Replaces each function, class or callable object by a name that the islands can import."""
    if isinstance(code, list | tuple):
        return [_named(one, reward_env) for one in code]
    if not callable(code) or hasattr(code, "save_pretrained"):
        return code
    if name := _import_name(code):
        return name
    try:
        from yeto.api.capture import capture
    except ModuleNotFoundError as error:
        what = f"code from a notebook or script needs the package {error.name}"
        raise YetoError("E_SETUP", what, hint=install_hint("rl-rollout")) from None
    return capture(code, [reward_env] if isinstance(reward_env, str) else reward_env or ())


def _import_name(code: Any) -> str | None:
    module: Any = sys.modules.get(getattr(code, "__module__", ""))
    name, file = getattr(code, "__name__", ""), getattr(module, "__file__", None)
    if not file or module.__name__ == "__main__" or getattr(module, name, None) is not code:
        return None
    return f"{module.__name__ if module.__package__ else file}:{name}"
