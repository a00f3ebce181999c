# SPDX-License-Identifier: Apache-2.0
"""The part of `--check` that `yeto shape` runs. It needs only the learner's flags and config.json:
no data, weights, network or PyTorch. It imports none of the user's code."""

import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, read_json
from yeto.learner.cli import exit_code_of
from yeto.learner.model.targets import follows_tool
from yeto.learner.options import Options, parse


def check(options: Options) -> None:
    """Raises YetoError if a launch would be refused."""
    if options.is_rl:
        import_module(options.kind.check).check_without_data(options, _local_model(options))
    elif options.island_backend == "mlx" and (base := _local_model(options)):
        mlx = import_module("yeto.backends.mlx.config")
        mlx.choose_targets(
            mlx.read_config(options, base), options.lora_targets, follows_tool(options)
        )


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
        check(parse(["--check", *argv]))
    except YetoError as error:
        if isinstance(error.__context__, FileNotFoundError):  # It may exist by the launch.
            raise YetoError("E_NOT_FOUND", error.what) from error
        raise
    print("{}")
    return 0


if __name__ == "__main__":
    # Otherwise Transformers would spend seconds on importing it.
    sys.modules["torch"] = None  # type: ignore[assignment]
    sys.exit(exit_code_of(lambda: _run(sys.argv[1:])))
