# SPDX-License-Identifier: Apache-2.0
"""The public functions, classes and constants of release cdee151 are importable by their old paths,
and the functions take their old parameters. The files cdee151_python_*.txt list them for good."""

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
CONSTANTS = Path(__file__).with_name("cdee151_python_constants.txt").read_text().splitlines()
# These need a cloud's SDK, which sets up its state when it is imported, so their source is read.
READ_ONLY = ("yeto.bridge.sky", "yeto.bridge.modal")


def statements(module: str) -> list[ast.stmt]:
    path = Path(yeto.__file__).parent.parent.joinpath(*module.split("."))
    source = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()
    return ast.parse(source).body


def parameters(module: str, name: str) -> list[str]:
    if not module.startswith(READ_ONLY):
        found = getattr(import_module(module), name)
        return [] if inspect.isclass(found) else list(inspect.signature(found).parameters)
    (node,) = [node for node in statements(module) if getattr(node, "name", "") == name]
    if isinstance(node, ast.ClassDef):
        return []
    return [argument.arg for argument in (*node.args.args, *node.args.kwonlyargs)]


@pytest.mark.parametrize("module", NAMES)
def test_old_names_are_importable_with_their_parameters(module):
    for entry in NAMES[module]:
        name, _, listed = entry.removesuffix(")").partition("(")
        old = listed.split(", ") if listed else []
        assert parameters(module, name)[: len(old)] == old, entry


@pytest.mark.parametrize("line", CONSTANTS, ids=lambda line: line.split()[0])
def test_old_constants_are_importable(line):
    module, *names = line.split()
    if module.startswith(READ_ONLY):
        assignments = [node for node in statements(module) if isinstance(node, ast.Assign)]
        targets = [target for node in assignments for target in node.targets]
        found = {node.id for one in targets for node in ast.walk(one) if isinstance(node, ast.Name)}
    else:
        found = {name for name in names if hasattr(import_module(module), name)}
    assert set(names) <= found


def test_constants_that_follow_from_tables_have_their_old_values():
    from yeto.learner.loss import CHUNK_BYTES
    from yeto.learner.resume import RECIPE

    assert CHUNK_BYTES.items() >= {"cpu": 64 << 20, "cuda": 256 << 20}.items()
    assert set(RECIPE) >= {
        "seq_len", "overlong", "packing", "pack_lookahead", "seed", "tuning", "base_quantization",
        "nf4_double", "lora_r", "lora_alpha", "lora_dropout", "lora_targets", "rslora", "dora",
        "train_modules", "untie", "optimizer", "inner_lr", "weight_decay", "betas", "clip",
        "schedule", "warmup", "min_lr_ratio", "decay_share", "grad_accum", "batch_tokens",
    }  # fmt: skip


def test_every_subclass_of_ranks_measures_its_bandwidth():
    from yeto.learner.ranks import Ranks

    class Pair(Ranks):
        size, summed = 2, 0

        def sum_(self, values):
            self.summed += values.nbytes

    pair = Pair()
    assert pair.bandwidth("cpu") > 0 and pair.summed == 2 * (16 << 20)
    assert Ranks().bandwidth("cpu") is None


def test_the_old_parser_takes_flags_that_a_program_adds():
    from yeto.learner.options import parser

    extended = parser()
    extended.add_argument("--lora-rank-limit", type=int)
    line = ["--model", "m", "--lora-rank-limit", "9", "--data", "a", "--lora-r", "4", "--check"]
    values = extended.parse_args(line)
    assert (values.lora_rank_limit, values.lora_r, values.data) == (9, 4, ["a"])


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
