# SPDX-License-Identifier: Apache-2.0
"""Type stubs from the flag table, for the keywords of the Python API and the learner's `Options`.
reference.py writes them."""

import json
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

from yeto._core.flags import flags_of
from yeto.api.arguments import REFUSED, ROW_FLAGS
from yeto.learner.options import parse

HEAD = '''\
# SPDX-License-Identifier: Apache-2.0
"""Generated from the flag table by `make docs`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, TypedDict

type Text = str | float | PathLike[str]
'''
OPTIONS_HEAD = '''\
# SPDX-License-Identifier: Apache-2.0
"""The attributes of the learner's `Options`. Generated from the flag table by `make docs`."""

from dataclasses import dataclass
from typing import Any, Literal

from yeto.learner.options import EarlyStop

@dataclass(frozen=True)
class OptionValues:
'''
# Attributes whose type does not follow from their flag, because the learner derives or sets them.
DERIVED = {
    "lora_expert_r": "int | str | None",
    "betas": "tuple[float, float]",
    "device": "str",
    "early_stop": "EarlyStop | None",
    "epochs": "Any",  # These three are numbers once the data is loaded.
    "eval_every": "Any",
    "inner_lr": "Any",
    "exchange": "str | None",
    "fragment_pattern": "str",
    "keep_best": "bool",
    "nf4_double": "bool",
    "pack_lookahead": "int",
    "recipe": "dict[str, Any]",
    "rl_backend": "str",
    "rl_max_policy_age": "int",
    "train_modules": "tuple[str, ...]",
}
POSITIONAL = {
    "merge": ("adapter", "out"),
    "export": ("out", "checkpoint"),
    "generate": ("data", "out"),
}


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
    for command in ("launch", "shape", "merge", "export", "eval", "generate", "logs"):
        base, known = ("LaunchFlags", fields("launch")) if command == "shape" else ("TypedDict", [])
        text += f"\nclass {command.title()}Flags({base}, total=False):\n"
        text += "".join(line for line in fields(command) if line not in known)
    return formatted(text)


def option_type(flag: Mapping[str, Any], default: object) -> str:
    kind = flag["type"]
    if kind == "float | str":  # A number with a unit, which the parser has applied.
        kind = "int" if flag["value_name"] in ("N", "BYTES", "SIZE") else "float"
    elif not kind:
        kind = "str" if flag["comma_list"] else f"Literal{json.dumps(flag['choices'].split('|'))}"
    if flag["repeats"]:
        kind = f"list[{kind}]"
    return kind if default is not None else f"{kind} | None"


def options_stub() -> str:
    flags, text = flags_of("learner"), OPTIONS_HEAD
    for name, default in vars(parse(["--model=m", "--data=d", "--out-dir=o"])).items():
        kind = DERIVED.get(name) or option_type(flags[name.replace("_", "-")], default)
        text += f"    {name}: {kind}\n"
    return formatted(text)


def formatted(text: str) -> str:
    ruff = [sys.executable, "-m", "ruff", "format", "--line-length=100", "--stdin-filename=k.pyi"]
    return subprocess.run(ruff, input=text, capture_output=True, text=True, check=True).stdout
