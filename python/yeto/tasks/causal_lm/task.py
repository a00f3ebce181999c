# SPDX-License-Identifier: Apache-2.0
"""The `Task` that fine-tunes a causal language model of Transformers."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from yeto.backends.pretrained import load_config, load_tokenizer
from yeto.backends.serving import ServingFiles, apply_text_flags, stop_token_notes
from yeto.backends.torch._context_parallel import RowGroup, group_of, whole
from yeto.backends.torch.devices import choose_device
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.task import Task, TaskBase
from yeto.errors import YetoError
from yeto.kernels.expert_projection import Experts
from yeto.kernels.plan import PLAIN, plan_of
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.dataset import Dataset, open_dataset
from yeto.learner.fast_paths import FastPath, is_on
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.model.stop_rows import choose_stop_rows
from yeto.learner.model.stop_tokens import trained_stop_ids
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.token_data import TokenData
from yeto.tasks.causal_lm import _tuning, artifact, attention, liger
from yeto.tasks.causal_lm._compiled_layers import compile_layers
from yeto.tasks.causal_lm._passed_checks import PassedChecks
from yeto.tasks.causal_lm.batch import Batch, pack, pad, row_images
from yeto.tasks.causal_lm.check import check, quiet_libraries
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import describe, load_adapted
from yeto.tasks.causal_lm.sample import Speaker
from yeto.tasks.causal_lm.tensor_check import check_tensors
from yeto.text.processor import ImageProcessor


class CausalModel(TaskBase):
    """Loads and saves the model. A subclass sets `tokenizer` and `_saver`, and `processor` if its
    data has images."""

    tokenizer: Any
    processor: ImageProcessor | None = None
    _saver: artifact.Saver
    _token_ids: Sequence[int] = ()
    _known_data: Dataset | None = None  # RL has none.
    _is_compiled = False
    shares_prefixes = False
    kernels = PLAIN

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        quiet_libraries()
        if not options.check:
            import transformers.modeling_utils  # noqa: F401  most of what loading a model imports

    @classmethod
    def fetch(cls, options: Options) -> BaseFolder:
        attention.check_backend(options.attention_backend, *choose_device(options))
        base = open_model(options, fetch_weights=True)
        load_config(base)
        if not options.accepts_unused_tensors:  # The launch may have lacked PyTorch or the weights.
            check_tensors(options, base)
        return base

    def contents(self) -> Contents:
        return self._saver.contents()

    @property
    def saved_dtype(self) -> torch.dtype:
        return self._saver.saved_dtype

    def save(self, folder: Path, trained: bool, gathered: Mapping[str, torch.Tensor]) -> None:
        self._saver.save(folder, trained, gathered)
        if self.processor:
            self.processor.write(folder)

    def save_config(self, folder: Path) -> bool:
        saved = self._saver.save_config(folder)
        if saved and self.processor:
            self.processor.write(folder)
        return saved

    def _load_model(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        self._options = options
        self._base = base
        self._ranks = ranks
        apply_text_flags(self.tokenizer, base, options.recipe)
        _tuning.expect(options, self._known_data)
        self._load_weights(options, base, ranks)

    def _load_weights(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        """Sets `model` and `packing`."""
        images = self.processor is not None
        model = load_adapted(options, base, ranks, self._token_ids, images, self._known_data)
        log.info(describe(model, base))
        attention.report(model.base, model.device)
        self.model = model
        self.kernels = plan_of(model.base)
        self.packing = self._can_pack()

    def _choose_kernels(self, model: TrainableModel, loss: TargetLoss, probe: Batch) -> None:
        """Turns on the faster ways that give this model the same results."""
        self._encoder = loss.vision.encoder
        probe, flag, ranks = probe.to(model.device), self._options.kernel_backend, self._ranks
        checks = PassedChecks.of(model.model, self._options, self._base, model.sharded)
        if not checks.passes(type(loss).__name__, lambda: loss.agrees(probe)):
            log.info("chunked cross-entropy does not match this model's head; using full logits")
        kernels, has_images = plan_of(model.base), self.processor is not None
        self._is_compiled = self._options.torch_compile and compile_layers(model, has_images)
        if not self._is_compiled:  # The compiler fuses what Liger would.
            text = liger.text_probe(self.tokenizer, model.device)
            kernels += liger.enable(model.base, loss, model.dtype, flag, ranks, text)
        kernels.attach(model.base)
        self.kernels, fused = plan_of(self.model.base), liger.is_used(kernels)
        if fused:  # The layers are others now.
            checks = PassedChecks.of(model.model, self._options, self._base, model.sharded)
        may_share = self.packing and is_on(FastPath.SHARED_PREFIXES)
        may_share = may_share and not self._options.neftune_noise_alpha  # Each row has its own.
        may_share = may_share and (self._options.seq_len or 0) <= loss.fixed_length
        shares = may_share and loss.share_prefixes(model.dtype, checks)
        # The ranks must agree, because each of them plans the passes of all.
        self.fused_kernels, self.shares_prefixes = map(
            all, zip(*ranks.gather((fused, shares)), strict=True)
        )
        if shares:
            log.info("packed examples that begin with the same tokens compute them once")

    def describe_memory(self, memory: Memory) -> None:
        if self.kernels.of(Experts):
            memory.train.expert_kernels &= self.kernels.uses(Experts)
        loss = getattr(self.loss, "logprobs", self.loss)
        if isinstance(loss, TargetLoss):
            memory.train.fused_loss &= loss.selective and loss.form.is_fused
            if not loss.selective:
                memory.train.loss_chunk_bytes = 0

    def split_problem(self, group: RowGroup) -> str | None:
        if self.processor:
            return "the data has images"
        if self._is_compiled:
            return "the layers are compiled with --torch-compile"
        if not self.model.packs:
            return "this model's attention needs whole rows"
        loss: Any = getattr(self.loss, "logprobs", self.loss)
        problem: str | None = loss.split_problem(group, self.model.dtype)
        return problem

    def _can_pack(self) -> bool:
        if self._options.packing == "off":
            return False
        if self.model.packs:
            return True
        reason = "packed examples would attend to each other in this model"
        if attention.scales_by_place(self.model.base):
            reason = "this model's attention depends on a token's place in the packed sequence"
        if self._options.packing == "on":
            raise YetoError("E_MODEL", reason, "--packing on", "use --packing off")
        log.info(f"packing is disabled: {reason}")
        return False


class CausalLM(CausalModel, Task):
    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return check(options)

    def __init__(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        with ThreadPoolExecutor(1) as pool:  # Opening the data waits for another process.
            loading = pool.submit(load_tokenizer, base, options.trains_vocabulary)
            try:
                self.dataset = dataset = open_dataset(options, base.path)
            finally:  # If both fail, the tokenizer is the cause.
                self.tokenizer = tokenizer = loading.result()
        self.processor = dataset.processor
        stops = trained_stop_ids(dataset)
        rows = choose_stop_rows(options, base, tokenizer, stops)
        self._token_ids = rows.ids
        self._known_data = dataset
        self._load_model(dataset.with_length(options), base, ranks)
        model = self.model
        for note in stop_token_notes(base, tokenizer, stops) + rows.notes:
            log.info(note)
        self.serving_files = ServingFiles.trained_on(dataset, base, tokenizer, options.recipe)
        self._saver = artifact.Saver(model, options, base, self.serving_files)
        data = TokenData(options, dataset, self.packing)
        self.data, self.longest = data, data.longest
        self._set_loss()
        loss: Any = getattr(self.loss, "logprobs", self.loss)
        loss.noise_alpha = options.neftune_noise_alpha or 0.0

    def collate(self, sequences: Sequence[Any]) -> Any:
        return self._inputs(sequences)

    def describe_memory(self, memory: Memory) -> None:
        super().describe_memory(memory)
        if isinstance(self.data, TokenData):
            self.data.describe_memory(memory.train)

    def prefetch(self, sequences: Sequence[Any]) -> None:
        if self.processor:
            self._encoder.prefetch(image for row in row_images(sequences) for image in row)

    def _inputs(self, sequences: Sequence[Any]) -> Batch:
        if group := group_of(sequences):
            return replace(pack(whole(sequences)), group=group)
        return pack(sequences) if self.packing else pad(sequences)

    def sample(self, prompt: str) -> str:
        speaker = Speaker(self._base, self._options.recipe, self.serving_files.template_fit)
        return speaker.answer(self.model, prompt)

    def _set_loss(self) -> None:
        model = self.model
        self.loss = TargetLogprobs(model.model, self._options.loss_chunk, model.compute, model.run)
        self._choose_kernels(model, self.loss, self.collate(self.longest[-1:]))


TASK = CausalLM
