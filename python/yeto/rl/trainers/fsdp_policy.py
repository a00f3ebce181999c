# SPDX-License-Identifier: Apache-2.0
"""The Transformers model that Miles or verl shards with FSDP2. It has the native backend's loader,
attention, kernels, LoRA layers and chunked head, and so trains the same families."""

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import distributed

from yeto.backends.pretrained import load_tokenizer
from yeto.backends.torch import fsdp_compat
from yeto.backends.torch._lora_step import LoraStep
from yeto.backends.torch.devices import kind_of
from yeto.backends.torch.model import base_of, disable_dropout
from yeto.backends.torch.shard import blocks, run_sharded
from yeto.decoder.head import Sampler
from yeto.learner.base import BaseFolder
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm import attention, layers, liger
from yeto.tasks.causal_lm._lora_selection import linear_targets
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.causal_lm.model import add_adapter, load_base
from yeto.tasks.causal_lm.placement import Placement

_CHECK_TOKENS = 64


class FsdpPolicy(torch.nn.Module):
    """FSDP's root. Only rank 0 has the weights until the framework has sharded and broadcast them.
    After that, all ranks call `prepare` and every other method together."""

    packs: bool  # Whether samples can share a sequence.

    def __init__(
        self, options: Options, base: BaseFolder, dtype: torch.dtype, reference: bool
    ) -> None:
        """It computes in `dtype`. Only weights that are trained are kept in float32."""
        super().__init__()
        self._options, self._dtype = options, dtype
        self._tokenizer = load_tokenizer(base)
        full = options.tuning == "full" and not reference
        place = torch.device("meta" if distributed.get_rank() else "cpu")
        with Placement(place, sharded=False).loading():
            model = load_base(base, torch.float32 if full else dtype)
        # If the files have both of two tied weights, only rank 0 could see that they are equal.
        model.all_tied_weights_keys = _World().gather(model.all_tied_weights_keys)[0]
        model.tie_weights(recompute_mapping=False)
        trained = layers.trained_by_text(model)
        for name, parameter in model.named_parameters():
            if not (full and trained(name)):
                parameter.requires_grad_(False)
        lora = options.tuning == "lora"
        self._targets = linear_targets(model, options) if lora else None
        self.model: Any = model
        # By the next two the frameworks choose what to shard separately. They leave a tied head
        # with the root, which keeps it gathered for all chunks of a pass.
        self._no_split_modules = sorted({type(block).__name__ for block in blocks(model)})
        self.config = copy.copy(model.config)
        self.config.tie_word_embeddings = True

    def forward(self, call: Callable[[], Any]) -> Any:
        return call()

    def gradient_checkpointing_enable(self) -> None:
        base_of(self.model).gradient_checkpointing_enable({"use_reentrant": False})

    def prepare(self, device: torch.device) -> None:
        """Adds the adapter, which every rank holds whole, and checks and chooses the kernels."""
        options, base, self._device = self._options, self.model, device
        fsdp_compat.reduce_unused_parameters(self)
        if self._targets is not None:
            self.model = add_adapter(base, self._targets, options, device)
        flag = options.attention_backend
        self.packs = attention.choose(base, flag, device, self._run, self._dtype)
        attention.report(base, device)
        chunk_bytes = options.loss_chunk or kind_of(device).loss_chunk_bytes
        self._loss = TargetLogprobs(self.model, chunk_bytes, None, self._run)
        ids = torch.arange(_CHECK_TOKENS, device=device)
        probe = Batch(ids[None], ids, ids + 1, _CHECK_TOKENS, ())
        if not self._loss.agrees(probe):
            log.info("chunked log-probs do not match this model's head; using full logits")
        text = liger.text_probe(self._tokenizer, device)
        liger.enable(base, self._loss, self._dtype, options.kernel_backend, _World(), text)
        disable_dropout(self)
        self._lora = LoraStep(self.model, device, self._dtype)

    def logprobs(self, batch: Batch, temperature: float) -> torch.Tensor:
        """float32 [targets], with gradients if they are enabled."""
        batch, sampler = batch.to(self._device), Sampler(temperature)
        return self._run(lambda: self._loss.targets(batch, sampler).logprobs)

    @contextmanager
    def passes(self, train: bool) -> Iterator[None]:
        """Around all passes of a step, during which the weights must not change. With `train`, an
        adapter gets new gradients."""
        if train and self._targets is not None:
            trained = [p for p in self.parameters() if p.requires_grad]
            flat = trained[0].new_zeros(sum(p.numel() for p in trained))
            gradients = torch._utils._unflatten_dense_tensors(flat, trained)
            for parameter, gradient in zip(trained, gradients, strict=True):
                parameter.grad = gradient
        with self._lora.passes():
            yield
        if train:
            self._lora.add_gradients()
            self.average_adapter_gradients()

    def average_adapter_gradients(self) -> None:
        """Once after a step's passes. FSDP averages only what it shards."""
        if self._targets is None or distributed.get_world_size() == 1:
            return
        gradients = [p.grad for p in self.parameters() if p.requires_grad]
        flat = torch._utils._flatten_dense_tensors(gradients).div_(distributed.get_world_size())
        distributed.all_reduce(flat)
        torch._foreach_copy_(gradients, torch._utils._unflatten_dense_tensors(flat, gradients))

    def _run(self, call: Callable[[], Any]) -> Any:
        return run_sharded(self, call)


class _World(Ranks):
    """As much of the framework's process group as the ranks need to agree at the start."""

    def gather(self, value: Any) -> list[Any]:
        values = [value] * distributed.get_world_size()
        distributed.all_gather_object(values, value)
        return values
