# SPDX-License-Identifier: Apache-2.0
"""The learner's old argparse helpers, on top of the flag table."""

import argparse
from typing import Any

from yeto._core.flags import parse_learner
from yeto.learner.options import FLAGS, parse

OPTIMIZERS = ("adamw", "adamw-8bit", "sgd")
_DATA_FLAGS = [flag.name for flag in FLAGS if flag.builds_token_cache]
_SWITCHES = ("lossy", "keep_empty", "strict")
_REPEATED = ("data", "val_data", "template_arg", "data_columns")


class _Parser(argparse.ArgumentParser):
    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        added, rest = super().parse_known_args(args, namespace)  # flags that the caller added
        values = dict(vars(parse(rest)))
        recipe = values.pop("recipe")
        vars(added).update(dict.fromkeys(_DATA_FLAGS) | values | recipe)
        return added, []

    def format_help(self) -> str:
        return str(parse_learner([b"--help"])["help"])


def parser() -> argparse.ArgumentParser:
    return _Parser(prog="yeto learner", allow_abbrev=False)


def help_text(parser: argparse.ArgumentParser) -> str:
    return parser.format_help()


def add_data_flags(group: Any) -> None:
    for name in _DATA_FLAGS:
        action = "store_true" if name in _SWITCHES else "append" if name in _REPEATED else "store"
        flag = "--" + name.replace("_", "-")
        group.add_argument(flag, action=action, required=name in ("model", "data"))


def take_recipe(values: dict[str, Any]) -> dict[str, Any]:
    taken = {name: values.pop(name) for name in _DATA_FLAGS if name in values}
    return {name: value for name, value in taken.items() if value not in (None, False)}
