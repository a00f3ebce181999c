# SPDX-License-Identifier: Apache-2.0
"""Yeto's kernel for the experts of a Megatron-Core layer. Without Transformer Engine, Megatron
computes them one after another, which stays the fallback.

Each expert keeps its own parameters, by which weights are loaded and exchanged. They only become
views of one tensor, as the kernel needs it.
"""

from collections.abc import Sequence
from typing import Any

import torch
from megatron.core.fusions.fused_bias_swiglu import weighted_bias_swiglu_impl

from yeto.backends.torch.expert_lora import unscaled_factors, wrappers_of
from yeto.kernels import expert_projection
from yeto.kernels.expert_projection import Adapter, Experts, Routes
from yeto.kernels.plan import PLAIN, KernelPlan, choose
from yeto.learner.fast_paths import FastPath, claim

claim(FastPath.EXPERTS, __name__)


def install(model: Any, original: Any) -> KernelPlan:
    """`model` is a rank's GPTModel, and `original` the Transformers model with the adapters, if
    there are any. Gives the layers the kernel if the plan that it returns has that."""
    layers = [
        layer
        for layer in model.decoder.layers
        if len(getattr(getattr(layer.mlp, "experts", None), "local_experts", ())) > 1
    ]
    if not layers:
        return PLAIN
    weight = layers[0].mlp.experts.local_experts[0].linear_fc2.weight
    kernels = choose([Experts.of(weight.dtype, weight.dtype, *weight.shape)], weight.device)
    for layer in layers if kernels.uses(Experts) else ():
        adapted = original.model.layers[layer.layer_number - 1].mlp.experts
        layer.mlp.experts.forward = _Experts(layer.mlp, wrappers_of(adapted))
    return kernels


class _Experts:
    def __init__(self, mlp: Any, wrappers: dict[str, Any]) -> None:
        self._loop = mlp.experts.forward
        each, own = mlp.experts.local_experts, mlp.local_expert_indices
        own = slice(own[0], own[-1] + 1)
        self._up = _Projection(
            [e.linear_fc1.weight for e in each], wrappers.get("gate_up_proj"), own
        )
        self._down = _Projection(
            [e.linear_fc2.weight for e in each], wrappers.get("down_proj"), own
        )

    def __call__(
        self, rows: torch.Tensor, counts: torch.Tensor, weights: torch.Tensor
    ) -> tuple[torch.Tensor, None]:
        """`rows` [slots, hidden] are sorted by expert, `counts` says how many each expert has, and
        `weights` [slots] are the router's."""
        if not len(rows):
            return self._loop(rows, counts, weights)
        ids = torch.repeat_interleave(counts.to(rows.device), output_size=len(rows))
        routes = Routes(ids, len(counts))
        gated = weighted_bias_swiglu_impl(self._up(rows, routes), None, weights[:, None])
        return self._down(gated, routes), None


class _Projection:
    """One matrix of each of a rank's experts. `own` are these among the adapter's experts."""

    def __init__(self, matrices: Sequence[torch.Tensor], wrapper: Any, own: slice) -> None:
        self._matrices, self._wrapper, self._own = matrices, wrapper, own
        self._stacked = torch.stack([matrix.detach() for matrix in matrices])
        for matrix, view in zip(matrices, self._stacked, strict=True):
            matrix.data = view

    def __call__(self, rows: torch.Tensor, routes: Routes) -> torch.Tensor:
        weight, adapter = self._stacked, None
        if self._matrices[0].requires_grad:
            weight = _Stacked.apply(weight, *self._matrices)
        if self._wrapper is not None and not self._wrapper.disable_adapters:
            a, b, scale = unscaled_factors(self._wrapper)
            adapter = Adapter(a[self._own], b[self._own], scale)
        return expert_projection.project(rows, weight, True, adapter, routes)


class _Stacked(torch.autograd.Function):
    """`torch.stack` of matrices that are views of the result already."""

    @staticmethod
    def forward(ctx: Any, stacked: torch.Tensor, *_matrices: torch.Tensor) -> torch.Tensor:
        return stacked.detach()

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        return None, *grads[0].unbind()
