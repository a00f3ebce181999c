# SPDX-License-Identifier: Apache-2.0
"""The MLX `Trainer`. It imports MLX only to train, so any machine can check a run for a Mac."""

import os
import resource
from collections.abc import Callable, Iterable
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from yeto.backends.chat import Chat
from yeto.backends.mlx.config import choose_targets, read_config
from yeto.backends.pretrained import load_tokenizer, quiet_libraries
from yeto.backends.serving import (
    ServingFiles,
    apply_text_flags,
    check_text_files,
    stop_token_notes,
)
from yeto.errors import YetoError, install_hint
from yeto.learner.automatic import resolved_lora
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.batches import Step, mean_loss
from yeto.learner.checks.capabilities import limits_of
from yeto.learner.checks.check import check_inputs
from yeto.learner.dataset import open_dataset
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.model.inheritance import Inheritance, TrainedModules, split_parent
from yeto.learner.model.parent import find_parent
from yeto.learner.model.start_model import start_model
from yeto.learner.model.stop_rows import choose_stop_rows
from yeto.learner.model.stop_tokens import trained_stop_ids
from yeto.learner.model.targets import follows_tool
from yeto.learner.options import Options
from yeto.learner.parameters import Parameters
from yeto.learner.ranks import Ranks
from yeto.learner.token_data import TokenData
from yeto.learner.trainer import StepResult, Trainer, TrainerState

_OPEN_FILES = 4096


def _check_file_limit() -> None:
    """Importing mlx-lm sets this limit, and fails where it may not."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < _OPEN_FILES:
        what = f"mlx-lm needs a limit of {_OPEN_FILES} open files, but the hard limit is {hard}"
        raise YetoError("E_SETUP", what, hint="raise the limit that ulimit -Hn shows")


def _inherit(options: Options, base: BaseFolder, config: Any) -> Inheritance | None:
    parent = find_parent(options)
    if parent is None:
        return None
    _, layers = choose_targets(config, options.lora_targets, follows_tool(options))
    modules = TrainedModules(dict.fromkeys(layers, int(options.lora_r)))
    return split_parent(parent, options, base, modules, weights={})


class MlxTrainer(Trainer):
    supports = limits_of("mlx") | {"ranks": [1]}
    data: TokenData

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        os.environ.setdefault("MLX_ENABLE_TF32", "0")  # Newer GPUs would round float32 products.
        if options.threads is not None:  # MLX itself has one thread; Apple's BLAS has more.
            os.environ["VECLIB_MAXIMUM_THREADS"] = str(options.threads)
        quiet_libraries()
        if not options.check:
            _check_file_limit()
            import yeto.backends.mlx.engine  # noqa: F401

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        quiet_libraries()
        base = open_model(options, fetch_weights=False)
        config = read_config(options, base)
        modules, _ = choose_targets(config, options.lora_targets, follows_tool(options))
        tokenizer = load_tokenizer(base, config=config)
        check_text_files(base)
        findings = check_inputs(options, base)
        findings["resolved"] |= resolved_lora(options, base.config)
        read_config(replace(options, seq_len=findings["seq_len"]), base)
        findings["warnings"] += stop_token_notes(base, tokenizer, findings["stop_ids"])
        findings["warnings"] += choose_stop_rows(
            options, base, tokenizer, findings["stop_ids"]
        ).notes
        if inherited := _inherit(options, base, config):
            findings["warnings"] += inherited.notes()
        if "recipe" in findings:
            findings["recipe"]["targets"] = ",".join(modules)
        return findings

    @classmethod
    def device_problem(cls, device: str, count: int) -> str | None:
        if not (find_spec("mlx") and find_spec("mlx_lm")):
            return f"MLX or mlx-lm is not installed: run {install_hint('mlx')}"
        from yeto.backends.mlx.device import has_gpu

        if not has_gpu():
            return "MLX finds no Apple GPU: it needs macOS on Apple silicon and an arm64 Python"
        return f"MLX trains on one GPU, but this island has {count}" if count > 1 else None

    @classmethod
    def has_device(cls, device: Any, index: int) -> bool:
        return device == "cpu" or index == 0

    def __init__(self, options: Options, ranks: Ranks) -> None:
        import mlx.core as mx

        from yeto.backends.mlx.device import choose_device
        from yeto.backends.mlx.engine import Engine

        self._options = options
        config = read_config(options, open_model(options, fetch_weights=False))
        self.open(base := open_model(options, fetch_weights=True))
        tokenizer = load_tokenizer(base, config=config)
        apply_text_flags(tokenizer, base, options.recipe)
        dataset = open_dataset(options, base.path)
        self.data = TokenData(options, dataset, packing=options.packing != "off")
        self._options = options = dataset.with_length(options)
        stops = trained_stop_ids(dataset)
        rows = choose_stop_rows(options, base, tokenizer, stops)
        for note in stop_token_notes(base, tokenizer, stops) + rows.notes:
            log.info(note)
        self._serving = ServingFiles.trained_on(dataset, base, tokenizer, options.recipe)
        inherited = _inherit(options, base, config)
        start = start_model(options, base, inherited, choose_device(options)[1] == mx.float32)
        self.engine = Engine(options, start, read_config(options, start))
        self._parameters = Parameters(self.engine.adapter.tensors)
        self._parameters.device = self.engine.device
        self._parameters.inherited = inherited

    def prepare(self, emit: Callable[[dict[str, Any]], None]) -> None:
        self.engine.fit_to_memory(self.data.longest[: self.data.training.sequences])

    def parameters(self) -> Parameters:
        return self._parameters

    def step(self, batch: Step, lr: float) -> StepResult:
        return self.engine.step(batch, lr)

    def accumulate(self, batch: Step) -> StepResult:
        return self.step(batch, 0.0)  # The optimizer only sums.

    def take_gradient(self, out: np.ndarray | None) -> None:
        self.engine.optimizer.take_sum(out)

    def evaluate(self, batches: Iterable[Step]) -> float:
        return mean_loss(batches, self.engine.example_losses)

    def example_losses(self, batches: Iterable[Step]) -> list[list[float]]:
        return self.engine.example_losses(batches)

    def sample(self, prompt: str) -> str:
        chat = Chat(self.base, self._options.recipe, self._serving.template_fit)
        return self.engine.sample(chat, prompt)

    def step_metrics(self, tokens_per_s: float) -> dict[str, Any]:
        memory = {} if self.engine.device == "cpu" else {"mem_bytes": self.engine.peak_bytes}
        return {"micro_batch": self.engine.micro_batch, **memory}

    def describe_memory_peak(self) -> str:
        return f"peak memory: {self.engine.peak_bytes / 1e9:.2f} GB allocated by MLX"

    def state_dict(self) -> TrainerState:
        """Dropout masks follow from the number of steps, so there is no generator to save."""
        return TrainerState(self.engine.adapter.tensors, self.engine.optimizer.state())

    def load_state_dict(self, state: TrainerState) -> None:
        for name, tensor in self.engine.adapter.tensors.items():
            if (shape := state.parameters[name].shape) != tensor.shape:
                what = f"the saved {name} has the shape {shape}, but this run needs {tensor.shape}"
                raise YetoError("E_CONFLICT", what, hint="use the same model and --lora-r")
            tensor[...] = state.parameters[name]
        if state.optimizer is not None:
            self.engine.optimizer.restore(state.optimizer)

    def contents(self) -> Contents:
        adapter, tied = self.engine.adapter, bool(self.engine.model.config.tie_word_embeddings)
        return Contents(adapter.modules, len(adapter.tensors), adapter.values.size, tied)

    def save(self, folder: Path, trained: bool) -> None:
        self.engine.adapter.save(folder, self.base.reference, trained)
        self._serving.write(folder)


TRAINER = MlxTrainer
