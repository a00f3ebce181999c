# SPDX-License-Identifier: Apache-2.0
"""Summed cross-entropy over target positions, with logits only where there is a target.

The head may have a bias, an adapter, or be trained whole. A model that makes its logits in a way
this file does not know is found by `agrees` and goes through its own forward.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch.nn import functional

from yeto.backends.torch._context_parallel import RowGroup
from yeto.backends.torch.device import Device
from yeto.backends.torch.devices import DEVICES
from yeto.decoder.head import Head
from yeto.decoder.layout import Layout
from yeto.errors import first_line
from yeto.kernels.check import Tolerance, as_rows, worst
from yeto.kernels.cross_entropy import CrossEntropy
from yeto.kernels.plan import PLAIN, KernelPlan, choose, plan_of
from yeto.learner.log import log
from yeto.tasks.causal_lm import _split_rows, attention, prefixes, rotary
from yeto.tasks.causal_lm._neftune import embedding_noise
from yeto.tasks.causal_lm._own_part import OwnPart, own_part, whole
from yeto.tasks.causal_lm._passed_checks import PassedChecks
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.packing_check import evaluating
from yeto.tasks.vision.inputs import VisionInputs

__all__ = ["Batch", "TargetLoss", "probe_of"]

CHUNK_BYTES = {kind.name: kind.loss_chunk_bytes for kind in DEVICES}
_PROBE_TARGETS = 64
_PROBE_TARGETS_FP32 = 16  # Its tolerance is so tight that few targets show a difference.


class _Form(NamedTuple):
    """These fields of `Head`."""

    chunk_bytes: int
    scale: float
    softcap: float | None
    is_fused: bool = False


class TargetLoss:
    """Computes the summed loss of a micro-batch for one model, adapted or not.

    `chunk_bytes` bounds the logits that exist at once (None: by device). `compute` is the precision
    of a model whose parameters are kept in float32 for it, None where parameters are used as they
    are. `run` calls what passes data through the model.
    """

    def __init__(
        self,
        model: Any,
        chunk_bytes: int | None = None,
        compute: torch.dtype | None = None,
        run: Callable[[Callable[[], Any]], Any] = lambda call: call(),
    ) -> None:
        self._model = model
        self._compute = compute
        self._run = run
        base: Any = model.get_base_model() if hasattr(model, "get_base_model") else model
        self._decoder = decoder_of(base)
        self._head = _trained_copy(base.get_output_embeddings())
        config = base.config.get_text_config()
        device = next(model.parameters()).device.type
        self.form = _Form(
            chunk_bytes or CHUNK_BYTES.get(device, Device.loss_chunk_bytes),
            _logit_scale(config),
            getattr(config, "final_logit_softcapping", None),
        )
        self._gradient_scale = 1.0
        self.selective = self._decoder is not base and hasattr(self._head, "weight")
        self._shares_prefixes = False
        # A longer row has other states than a shorter one with the same first tokens.
        self.fixed_length = rotary.fixed_length(self._decoder)
        self.noise_alpha = 0.0  # Of NEFTune. Set it after the checks that compare two passes.
        self.vision = VisionInputs(base)

    def __call__(self, batch: Batch) -> torch.Tensor:
        """float32 scalar: the weighted sum of the negative log-likelihoods of the targets. Of a
        split batch, it has those of this rank."""
        loss: torch.Tensor = self._run(lambda: self._sum(batch))
        return loss

    def scale_gradients(self, factor: float) -> None:
        """Makes gradients so many times larger, and the loss what it is."""
        self._gradient_scale = factor

    def fuse_softmax(self, dtype: torch.dtype, device: torch.device) -> KernelPlan:
        """Takes Liger's kernel if the plan that it returns has that."""
        if not self.selective:
            return PLAIN
        form, vocabulary = self.form, len(self._head.weight)
        kernels = choose([CrossEntropy.of(vocabulary, dtype, form.softcap, form.scale)], device)
        self.form = form._replace(is_fused=kernels.uses(CrossEntropy))
        return kernels

    def _sum(self, batch: Batch) -> torch.Tensor:
        with self._precision(batch):
            if not self.selective:
                loss = _plain_loss(self._logits(batch), batch)
                fixed = loss.detach()
                return fixed + self._gradient_scale * (loss - fixed)
            states, part = self._states(batch)
            return self._selected(states, part.batch)

    def _states(self, batch: Batch) -> tuple[torch.Tensor, OwnPart]:
        """The decoder's output, and the batch whose positions refer to it."""
        may_share = self._shares_prefixes and max(batch.row_lengths) <= self.fixed_length
        part = own_part(batch, prefixes.find(batch) if may_share else None)
        with self._images(batch, part.layout), rotary.by_row(self._decoder, batch, part.tokens):
            return self._forward(self._decoder, part).last_hidden_state, part

    def _logits(self, batch: Batch) -> torch.Tensor:
        part = whole(batch)
        with self._images(batch, part.layout), rotary.by_row(self._decoder, batch):
            return self._forward(self._model, part).logits

    def _images(self, batch: Batch, layout: Layout) -> AbstractContextManager[Any]:
        return self.vision.applied(batch, layout) if batch.images else nullcontext()

    def share_prefixes(
        self, dtype: torch.dtype | None = None, checks: PassedChecks | None = None
    ) -> bool:
        """Makes packed rows compute their common first tokens once, if that gives this model the
        same hidden states. It does where tokens meet only in our attention and recurrent layers.
        `dtype` is the precision that FSDP casts the parameters to."""

        def decode(part: OwnPart) -> torch.Tensor:
            with self._precision(part.batch):
                return self._run(lambda: self._forward(self._decoder, part).last_hidden_state)

        if not self.selective or not attention.is_own(self._decoder):
            return False
        precision = dtype or self._compute or next(self._decoder.parameters()).dtype
        try:
            self._shares_prefixes = (checks or PassedChecks()).passes(
                f"shared prefixes with {plan_of(self._decoder).names}",
                lambda: prefixes.gives_same_states(self._model, decode, precision),
            )
        except (IndexError, RuntimeError, ValueError):  # Some layer needs the whole rows.
            self._shares_prefixes = False
        return self._shares_prefixes

    def split_problem(self, group: RowGroup, dtype: torch.dtype) -> str | None:
        """Why the ranks of `group` cannot split this model's rows, or None. All ranks call it."""

        def decode(batch: Batch) -> torch.Tensor:
            with self._precision(batch):
                return self._run(lambda: self._states(batch)[0])

        if not self.selective:
            return "the model makes its logits in an unknown way"
        if not attention.is_own(self._decoder):
            return f"the model's attention is {self._decoder.config._attn_implementation}"
        try:
            with evaluating(self._model):
                return _split_rows.problem(group, self._model, decode, dtype)
        except (IndexError, RuntimeError, ValueError) as error:
            return f"a layer needs whole rows: {first_line(error)}"

    def agrees(self, batch: Batch) -> bool:
        """Compares loss and hidden gradient of both ways on a few targets; on a difference the
        plain way is taken for good."""
        if not self.selective:
            return False
        fp32 = self._compute is None and next(self._decoder.parameters()).dtype == torch.float32
        small = probe_of(batch, _PROBE_TARGETS_FP32 if fp32 else _PROBE_TARGETS)
        training = self._model.training
        self._model.eval()
        try:
            self.selective = bool(self._run(lambda: self._compare(small)))
        except (AttributeError, RuntimeError, TypeError):  # the decoder is not what it seemed
            self.selective = False
        self._model.train(training)
        return self.selective

    def _compare(self, batch: Batch) -> bool:
        """Both ways from one pass of the decoder, of which only the targets' states go on."""
        kept: list[torch.Tensor] = []

        def cut(_module: Any, _inputs: Any, output: Any) -> Any:
            states = output.last_hidden_state.flatten(0, 1).index_select(0, batch.positions)
            kept.append(states[None].requires_grad_())
            output.last_hidden_state = kept[0]
            torch.set_grad_enabled(True)  # for the head; the decoder's steps need not be kept
            return output

        hook = self._decoder.register_forward_hook(cut)
        try:
            with torch.no_grad(), self._precision(batch):
                # A model would round its soft cap or scale in half precision, and we do not.
                with self._head.register_forward_hook(lambda _module, _in, out: out.float()):
                    logits = self._forward(self._model, whole(batch)).logits
                targets = replace(
                    batch, positions=torch.arange(len(batch.labels)).to(logits.device)
                )
                # In float32 the reference itself would be off by more than the tolerance.
                plain = _plain_loss(logits.cpu(), targets, torch.float64)  # An NPU has no float64.
                (plain_grad,) = torch.autograd.grad(plain, kept)
                chosen = self._selected(kept[0], targets)
                (chosen_grad,) = torch.autograd.grad(chosen, kept)
        finally:
            hook.remove()
        # Both ways round the logits and their gradients alike, so the floor is the whole bound.
        tolerance = Tolerance.of(self._compute or kept[0].dtype)
        losses = as_rows(chosen.cpu()), as_rows(plain), as_rows(plain)
        found = worst(
            [
                tolerance.compare("the loss", *losses),
                tolerance.compare("the gradient", chosen_grad[0], plain_grad[0], plain_grad[0]),
            ]
        )
        if not found.passed:
            log.warning(f"the chunked loss is not used: {found}")
        return found.passed

    def _precision(self, batch: Batch) -> AbstractContextManager[Any]:
        if self._compute is None:
            return nullcontext()
        return torch.autocast(batch.ids.device.type, dtype=self._compute)

    def _forward(self, module: Any, part: OwnPart) -> Any:
        ids, places = part.batch.ids, part.batch.position_ids
        with part.layout.applied(), embedding_noise(self._model, self.noise_alpha, part):
            return module(input_ids=ids, position_ids=places, use_cache=False)

    def _selected(self, states: torch.Tensor, batch: Batch) -> torch.Tensor:
        hidden, layer = states.flatten(0, 1).index_select(0, batch.positions), self._head
        # Anything but a matrix in one precision leaves its gradients to autograd.
        is_matrix = type(layer) is torch.nn.Linear and layer.bias is None and self._compute is None
        if is_matrix and hidden.dtype == layer.weight.dtype:
            layer = layer.weight
        head = Head(layer, len(self._head.weight), *self.form)
        return head.loss(hidden, batch.labels, batch.weights, self._gradient_scale)


def probe_of(batch: Batch, targets: int = _PROBE_TARGETS) -> Batch:
    """A short row for comparing two ways to compute: the first tokens, each with some label. Any
    states show what a kernel does, and these cost least."""
    limit = min(targets, len(batch.labels))
    weights = None if batch.weights is None else batch.weights[:limit]
    ids, positions = batch.ids.view(1, -1)[:, :limit], torch.arange(limit).to(batch.positions)
    return Batch(ids, positions, batch.labels[:limit], limit, (), weights)


def _trained_copy(head: Any) -> Any:
    """The copy that PEFT trains in place of the head, where there is one."""
    copies = getattr(head, "modules_to_save", None)
    return next(iter(copies.values())) if copies else head


def _logit_scale(config: Any) -> float:
    """The factor some families put on their logits, under one of these names."""
    factor = getattr(config, "logit_scale", None) or getattr(config, "lm_head_multiplier", None)
    return float(factor or 1.0) / float(getattr(config, "logits_scaling", None) or 1.0)


def _plain_loss(
    logits: torch.Tensor, batch: Batch, dtype: torch.dtype = torch.float32
) -> torch.Tensor:
    positions, labels = batch.positions.to(logits.device), batch.labels.to(logits.device)
    chosen = logits.flatten(0, 1).index_select(0, positions).to(dtype)
    if batch.weights is None:
        return functional.cross_entropy(chosen, labels, reduction="sum")
    weights = batch.weights.to(logits.device).to(dtype)
    return functional.cross_entropy(chosen, labels, reduction="none").dot(weights)
