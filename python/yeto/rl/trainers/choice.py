# SPDX-License-Identifier: Apache-2.0
"""The backend of an RL trainer. This imports no framework, so launch can plan
on a machine that has none."""

import os
import re
import shlex
from dataclasses import dataclass, replace
from importlib import import_module

from yeto.backends.megatron import layout
from yeto.engines.settings import device_of
from yeto.environments import Environment
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.checks.capabilities import facts_of, trainer_of
from yeto.learner.model.stop_rows import inherited_rows
from yeto.learner.options import Options
from yeto.rl.algorithms import load_spec
from yeto.text.tokenizer import optional_json


@dataclass(frozen=True)
class Backend:
    name: str  # "native", "miles" or "verl".
    island_backend: str  # "megatron"; or else "torch" for native and "fsdp" for the others.
    reason: str = ""  # Why `auto` did not choose Miles on GPUs.

    def environment(self, options: Options) -> Environment:
        return Environment(self.name, options.rl_trainer_python, device_of(options) == "cpu")

    def describe(self, options: Options, base: BaseFolder) -> list[str]:
        """Lines for the plan."""
        if self.name == "native":
            line = "trainer: native"
            if self.island_backend == "megatron":
                layout.check_model(options, base)
                line += " with megatron"
            return [line + (f", because {self.reason}" if self.reason else "")]
        # The framework's own options, with those of --rl-backend-arg. This raises YetoError if they
        # contradict Yeto's, or the model cannot be trained.
        framework = import_module(f"yeto.rl.trainers.{self.name}")
        words = framework.command_line(options, base, self.island_backend)
        return [
            f"trainer: {self.name} with {self.island_backend}",
            f"{self.name} arguments: {shlex.join(words)}",
        ]


def choose_backend(options: Options, base: BaseFolder | None = None) -> Backend:
    """Raises YetoError if the backend cannot do what the flags ask for, or cannot train `base`.
    Without `base`, the model's configuration is read only if the choice depends on it."""
    facts = facts_of(options, device_of(options), base.config if base else None)
    facts["@value-head"] = str(int(load_spec(options).has_values))
    if base and "auto_map" in optional_json(base.path / "tokenizer_config.json"):
        facts["model.auto_map"] = "set"
    backend = Backend(*trainer_of(options, facts))
    if inherited_rows(options) and backend.name != "native":
        native = choose_backend(replace(options, rl_backend="native"), base)
        return replace(native, reason="the adapter has trained rows of the LM head")
    is_open = base is None and (options.rl_backend, backend.name) == ("auto", "miles")
    if is_open and (os.path.isdir(options.model) or re.fullmatch(r"\w[^/]*/[^/]+", options.model)):
        return choose_backend(options, open_model(options, fetch_weights=False))
    return backend


def check_images(options: Options, has_images: bool, base: BaseFolder | None = None) -> None:
    """Refuses what does not work with images in the prompts, or without them."""
    if not has_images:
        if options.train_vision:
            raise YetoError("E_CONFLICT", "no prompt has an image", "--train-vision", "remove it")
        return
    backend = choose_backend(options, base)
    for flag, is_used in (
        (f"--rl-backend {backend.name}", backend.name != "native"),
        (f"--island-backend {backend.island_backend}", backend.island_backend != "torch"),
        ("--teacher", options.teacher),
        ("--rl-env", options.rl_env),
        ("--custom-agent-function-path", options.custom_agent_function_path),
        ("--custom-generate-function-path", options.custom_generate_function_path),
        ("--tool-config-path", options.tool_config_path),
    ):
        if is_used:
            hint = "images need --rl-backend native, a reward function and responses of one turn"
            raise YetoError("E_CONFLICT", f"{flag} does not take prompts with images", hint=hint)
