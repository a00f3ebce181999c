# SPDX-License-Identifier: Apache-2.0
"""The part of `--check` that `yeto shape` runs. It needs only the learner's flags and config.json:
no data, weights, network or PyTorch. It imports none of the user's code."""

import json
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner._model.targets import PRESETS, follows_tool
from yeto.learner.base import BaseFolder, read_json
from yeto.learner.cli import exit_code_of
from yeto.learner.options import Options, parse


def check(options: Options) -> list[str]:
    """Raises YetoError if a launch would be refused. Returns notes on what is left unchecked."""
    backend = options.island_backend
    base = _local_model(options) if options.is_rl or backend == "mlx" else None
    unchecked = []
    if options.is_rl:
        import_module(options.kind.check).check_without_data(options, base)
        if options.rl_backend_arg and base is None:
            unchecked.append("--rl-backend-arg, which needs the model's config.json")
    elif backend == "mlx" and base is None:
        unchecked.append("whether MLX can train the model, which needs its config.json")
    elif backend == "mlx":
        mlx = import_module("yeto.backends.mlx.config")
        mlx.choose_targets(
            mlx.read_config(options, base), options.lora_targets, follows_tool(options)
        )
    elif "." in backend or not find_spec(f"yeto.backends.{backend}"):
        unchecked.append(f"the backend {backend}, which is not built in")
    if backend != "mlx" and options.tuning == "lora" and options.lora_targets not in PRESETS:
        unchecked.append("whether the model has the layers of --lora-targets")
    return [f"use yeto launch --dry-run to check {what}" for what in unchecked]


def _local_model(options: Options) -> BaseFolder | None:
    """The model without its weights, if config.json is in its folder or in the Hub's cache."""
    file, source = Path(options.model, "config.json"), "local"
    if not file.is_file():
        from huggingface_hub import try_to_load_from_cache

        try:
            cached = try_to_load_from_cache(options.model, file.name, None, options.model_revision)
        except ValueError:  # With --weights-gb, the name need not be a Hub id.
            return None
        if not isinstance(cached, str):
            return None
        file, source = Path(cached), "hub"
    return BaseFolder(file.parent, source, options.model, None, read_json(file), (), {})


def _run(argv: Sequence[str]) -> int:
    try:
        notes = check(parse(["--check", *argv]))
    except YetoError as error:
        if isinstance(error.__context__, FileNotFoundError):  # It may exist by the launch.
            raise YetoError("E_NOT_FOUND", error.what) from error
        raise
    print(json.dumps({"warnings": notes}))
    return 0


if __name__ == "__main__":
    # Otherwise Transformers would spend seconds on importing it.
    sys.modules["torch"] = None  # type: ignore[assignment]
    sys.exit(exit_code_of(lambda: _run(sys.argv[1:])))
