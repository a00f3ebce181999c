# SPDX-License-Identifier: Apache-2.0
"""The public functions and classes of release cdee151 are importable by their old paths, and the
functions take their old parameters. cdee151_python_names.txt lists them for good."""

import argparse
import ast
import inspect
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import yeto

NAMES: dict[str, list[str]] = {}
for _line in Path(__file__).with_name("cdee151_python_names.txt").read_text().splitlines():
    NAMES.setdefault(_line.partition(" ")[0], []).append(_line.partition(" ")[2])
# These need a cloud's SDK, which sets up its state when it is imported, so their source is read.
READ_ONLY = ("yeto.bridge.sky", "yeto.bridge.modal")


def parameters(module: str, name: str) -> list[str]:
    if not module.startswith(READ_ONLY):
        found = getattr(import_module(module), name)
        return [] if inspect.isclass(found) else list(inspect.signature(found).parameters)
    path = Path(yeto.__file__).parent.parent.joinpath(*module.split("."))
    source = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()
    (node,) = [node for node in ast.parse(source).body if getattr(node, "name", "") == name]
    if isinstance(node, ast.ClassDef):
        return []
    return [argument.arg for argument in (*node.args.args, *node.args.kwonlyargs)]


@pytest.mark.parametrize("module", NAMES)
def test_old_names_are_importable_with_their_parameters(module):
    for entry in NAMES[module]:
        name, _, listed = entry.removesuffix(")").partition("(")
        old = listed.split(", ") if listed else []
        assert parameters(module, name)[: len(old)] == old, entry


def test_old_paths_load_a_framework_only_when_a_name_is_used():
    code = (
        "import sys, yeto.learner.loss, yeto.learner.exchange, yeto.learner.island\n"
        "assert not hasattr(yeto.learner.exchange, 'unknown')\n"
        "assert not {'torch', 'transformers', 'peft'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_old_argparse_helpers_give_the_same_data_recipe():
    from yeto.learner.data_flags import add_data_flags, take_recipe
    from yeto.learner.help import help_text
    from yeto.learner.options import parser

    line = ["--model", "m", "--data", "a", "--data", "b", "--strict"]
    own = argparse.ArgumentParser()
    add_data_flags(own)
    for values in (own.parse_args(line), parser().parse_args([*line, "--check"])):
        assert take_recipe(vars(values)) == {"model": "m", "data": ["a", "b"], "strict": True}
    assert "--lora-r" in help_text(parser())
