# SPDX-License-Identifier: Apache-2.0
"""The keywords of the Python API as type stubs, from the flag table. reference.py writes them."""

import json
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

from yeto._api.arguments import REFUSED, ROW_FLAGS
from yeto._core.flags import flags_of

HEAD = '''\
# SPDX-License-Identifier: Apache-2.0
"""Generated from the flag table by `make docs`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, TypeAlias, TypedDict

Text: TypeAlias = str | float | PathLike[str]
'''
POSITIONAL = {"merge": ("adapter", "out"), "export": ("out", "checkpoint")}


def annotation(flag: Mapping[str, Any]) -> str:
    forms = ["Text" if flag["type"] == "str" else flag["type"]]
    if flag["name"] in ROW_FLAGS:
        return "Text | Iterable[Any] | None"
    if choices := flag["choices"]:
        forms += [f"Literal{json.dumps(choices.split('|'))}", "bool" * choices.endswith("on|off")]
    if flag["value_name"].startswith("MODULE:"):
        forms.append("Callable[..., Any]")
    if flag["repeats"] or flag["comma_list"]:
        forms.append(f"Sequence[{' | '.join(filter(None, forms))}]")
    if "=" in flag["value_name"]:
        forms.append("Mapping[str, Any]")
    return " | ".join([*filter(None, forms), "None"])


def fields(command: str) -> list[str]:
    return [
        f"    {name.replace('-', '_')}: {annotation(flag)}\n"
        for name, flag in flags_of(command).items()
        if len(name) > 1 and flag["name"] not in (*REFUSED, *POSITIONAL.get(command, ()))
    ]


def stubs() -> str:
    text = HEAD
    for command in ("launch", "shape", "merge", "export", "eval", "logs"):
        base, known = ("LaunchFlags", fields("launch")) if command == "shape" else ("TypedDict", [])
        text += f"\nclass {command.title()}Flags({base}, total=False):\n"
        text += "".join(line for line in fields(command) if line not in known)
    ruff = [sys.executable, "-m", "ruff", "format", "--line-length=100", "--stdin-filename=k.pyi"]
    return subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout
