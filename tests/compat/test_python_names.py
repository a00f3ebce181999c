# SPDX-License-Identifier: Apache-2.0
"""The public Python names of each release still exist, and take their old arguments.
public_names.py wrote the lists, which never change."""

import argparse
import ast
import inspect
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
from public_names import members, modules, public_names
from shared.releases import stored_files

import yeto
from yeto._moved import RENAMED

ROOT = Path(yeto.__file__).parent.parent
SOURCES = modules(ROOT) | {
    old: ROOT / f"{new.replace('.', '/')}.py" for old, new in RENAMED.items()
}
CONSTANTS = Path(__file__).with_name("cdee151_python_constants.txt").read_text().splitlines()
# These need a cloud's SDK, which sets up its state when it is imported, so their source is read.
READ_ONLY = ("yeto.bridge.sky", "yeto.bridge.modal")


def released(path):
    """The content of a list, as `public_names` gives it, by module."""
    found = {}
    for line in path.read_text().splitlines():
        if line.endswith(":"):
            names = found[line[:-1]] = {}
        else:
            name, is_called, call = line.removesuffix(")").partition("(")
            names[name] = call.split() if is_called else None
    return found


def expect_old_calls(function, call, *first):
    """All arguments by position, and the required ones by name, must reach the same parameters."""
    signature = inspect.signature(function)
    ordered = [one.strip("=") for one in call if one[0] != "*"]
    keywords = {one.strip("*="): one.strip("*=") for one in call if one[0] == "*"}
    bound = signature.bind(*first, *ordered, **keywords).arguments
    assert all(bound.get(name, name) == name for name in ordered), "the order has changed"
    signature.bind(*first, **{one.strip("*="): None for one in call})
    signature.bind(*first, **{one.strip("*"): None for one in call if one[-1] != "="})


def expect_at_run_time(module, name, call):
    """For a name that has moved, is inherited now, or has another signature."""
    owner, _, member = name.partition(".")
    found, first = getattr(import_module(module), owner), []
    if member and not hasattr(found, member):
        bases = [base for base in found.__mro__ if base.__module__.startswith("yeto")]
        own = (members(ast.parse(inspect.getsource(base)).body[0]) for base in bases)
        is_field = member in getattr(found, "__dataclass_fields__", ())
        assert is_field or any(member in names for names in own), "it is gone"
    elif call is not None:
        if member and member != "__init__":
            first = [None] * inspect.isfunction(inspect.getattr_static(found, member))
            found = getattr(found, member)
        expect_old_calls(found, call, *first)


def only_gained_defaults(old, new):
    if old is None or new is None:
        return old is None
    kept = all(now in (then, f"{then}=") for then, now in zip(old, new, strict=False))
    return kept and len(new) >= len(old) and all(one[-1] == "=" for one in new[len(old) :])


@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parent.glob("*_python_names.txt")), ids=lambda path: path.name[:7]
)
def test_functions_constructors_methods_and_attributes_still_work(path):
    """The source is read first, because many modules need a framework that is not installed."""
    broken = []
    for module, old in released(path).items():
        if module.startswith("yeto.bridge.credentials"):  # The manual shows none of its names.
            continue
        now = public_names(SOURCES[module]) if module in SOURCES else {}
        abstract = [name for name in now.keys() - old.keys() if "!" in name]
        broken += [
            f"{module}.{one}: newly abstract" for one in abstract if one.split(".")[0] in old
        ]
        for name, call in old.items():
            if "!" not in name and not (name in now and only_gained_defaults(call, now[name])):
                try:
                    assert not module.startswith(READ_ONLY), "it has changed"
                    expect_at_run_time(module, name, call)
                except (AssertionError, AttributeError, ImportError, TypeError) as error:
                    broken.append(f"{module}.{name}: {str(error).splitlines()[0]}")
    assert not broken, "\n".join(broken)


def test_options_take_the_arguments_of_both_releases():
    from yeto.learner.options import Options, parse
    from yeto.legacy.option_order import option_order

    wanted = parse(["--model=m", "--data=d", "--out-dir=o", "--lora-r=4", "--seed=7"])
    first = released(Path(__file__).with_name("cdee151_python_names.txt"))["yeto.learner.options"]
    for names in (first["Options.__init__"], option_order(0)):
        values = {name: getattr(wanted, name) for name in names}
        assert Options(**values) == Options(*values.values()) == wanted
    assert Options(model="m", tuning="full").inner_lr == 1e-5
    with pytest.raises(TypeError, match="lora_rr"):
        Options(model="m", lora_rr=4)


def test_only_a_stored_run_of_the_first_release_gets_its_recipe(tmp_path):
    from yeto.learner.checkpointer import saved_recipe_version
    from yeto.learner.options import parse

    def version(*flags):
        return saved_recipe_version(parse(["--model=m", "--data=d", *flags]))

    assert version(f"--run-dir={tmp_path}") == 5
    runs = [
        ("cdee151", "stopped", 1),
        ("f520d8c", "sft", 2),
        ("57f95b6", "gradients", 3),
        ("d8cbbc4", "ledger", 4),
    ]
    for release, name, wanted in runs:
        (run,) = stored_files(release).glob(f"runs/{name}.*")
        assert version(f"--run-dir={run}", f"--out-dir={tmp_path}") == wanted
        assert version(f"--run-dir={tmp_path}", f"--out-dir={run}/islands/0") == wanted


@pytest.mark.parametrize("line", CONSTANTS, ids=lambda line: line.split()[0])
def test_old_constants_are_importable(line):
    module, *names = line.split()
    if module.startswith(READ_ONLY):
        assignments = [
            node
            for node in ast.parse(SOURCES[module].read_text()).body
            if isinstance(node, ast.Assign)
        ]
        targets = [target for node in assignments for target in node.targets]
        found = {node.id for one in targets for node in ast.walk(one) if isinstance(node, ast.Name)}
    else:
        found = {name for name in names if hasattr(import_module(module), name)}
    assert set(names) <= found


def test_the_stores_package_still_offers_its_classes(tmp_path):
    from yeto.rl import ports
    from yeto.rl.stores import FolderStore, Store, open_store

    FolderStore(tmp_path).put("key", b"value")
    assert open_store(tmp_path).get("key", 5) == b"value"
    assert Store is ports.Store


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


def test_a_saved_reward_finds_modules_by_their_old_paths():
    """Only the pickle imports Yeto, as in a reward's process."""
    code = (
        "import pickle, sys\n"
        "chat = pickle.loads(b'cyeto.rl.chat\\nChatTokenizer\\n.')\n"
        "assert sys.modules['yeto.rl.chat'] is sys.modules[chat.__module__]"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("old", RENAMED)
def test_an_old_path_gives_the_module_itself(old):
    """So a program that sets one of its variables still has an effect."""
    assert import_module(old) is import_module(RENAMED[old])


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
