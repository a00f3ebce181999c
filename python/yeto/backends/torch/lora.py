# SPDX-License-Identifier: Apache-2.0
"""PEFT's LoRA layer with a forward and backward pass of fewer and smaller steps.

The adapter's part is added into the base layer's output in place, and only the input and the
narrow product with A are kept for the backward pass. Results are PEFT's up to the order of
additions; names, files and merging are PEFT's own. Imported only once a model is loaded.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from peft.tuners.lora.layer import Linear
from peft.utils.integrations import dequantize_module_weight
from transformers.pytorch_utils import Conv1D


class Recomputed(NamedTuple):
    """A layer's input as a cheap function of tensors that the backward pass keeps anyway. The
    layer then computes it again instead of keeping it too."""

    function: Callable[..., torch.Tensor]
    tensors: tuple[torch.Tensor, ...]


def dense_weight(base: Any) -> torch.Tensor:
    """The frozen weight of a linear layer as [out, in]; a quantised one is unpacked for it."""
    weight: torch.Tensor = base.weight  # Our own NF4 layers unpack it at each access.
    if isinstance(weight, torch.nn.Parameter):
        weight = dequantize_module_weight(base)
    return weight.t() if isinstance(base, Conv1D) else weight


def _adapted_linear(
    x: torch.Tensor,
    a: torch.Tensor,
    b: torch.Tensor,
    base: Any,
    scale: float,
    with_bias: bool,
    source: Recomputed | None = None,
) -> torch.Tensor:
    """x·Wᵀ + scale·(x·Aᵀ)·Bᵀ, and the bias if wanted, with gradients to x, A and B."""
    device = x.device.type
    autocast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    dtype = torch.get_autocast_dtype(device) if autocast else x.dtype
    rows = x.detach().flatten(0, -2).to(dtype)
    narrow = rows @ a.detach().to(dtype).t()
    # Activation checkpointing stops repeating a block once its last input is saved. Saving before
    # computing thus skips the product of a block's last layer, about 8 % of a step.
    source = source or Recomputed(torch.Tensor.detach, (rows,))
    out = _AdaptedLinear.apply(x, a, b, (source, narrow), base, scale)
    with torch.no_grad():
        flat, weight = out.data.view(len(rows), out.shape[-1]), dense_weight(base).to(dtype).t()
        if with_bias and base.bias is not None:
            torch.addmm(base.bias.to(dtype), rows, weight, out=flat)
        else:
            torch.mm(rows, weight, out=flat)
        flat.addmm_(narrow, (b * scale).to(dtype).t())
    return out


class _AdaptedLinear(torch.autograd.Function):
    """The gradients of `_adapted_linear`. Its output is empty, and that function fills it."""

    @staticmethod
    def forward(
        ctx: Any,
        x: torch.Tensor,
        a: torch.Tensor,
        b: torch.Tensor,
        kept: tuple[Recomputed, torch.Tensor],
        base: Any,
        scale: float,
    ) -> torch.Tensor:
        (ctx.function, tensors), narrow = kept
        ctx.save_for_backward(*map(torch.Tensor.detach, tensors), narrow, a, b)
        ctx.base, ctx.scale, ctx.shape = base, scale, x.shape
        return narrow.new_empty(*x.shape[:-1], b.shape[0])

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        *tensors, narrow, a, b = ctx.saved_tensors
        grad = grads[0].flatten(0, -2)
        inner = grad @ (b * ctx.scale).to(grad.dtype)
        grad_a = (inner.t() @ ctx.function(*tensors).flatten(0, -2).to(inner.dtype)).to(a.dtype)
        grad_x = None
        if ctx.needs_input_grad[0]:
            grad_x = grad @ dense_weight(ctx.base)
            grad_x = grad_x.addmm_(inner, a.to(grad.dtype)).view(ctx.shape)
        grad_b = (grad.t() @ narrow).to(b.dtype).mul_(ctx.scale)
        return grad_x, grad_a, grad_b, None, None, None


def _dora_scale(
    a: torch.Tensor, b: torch.Tensor, base: Any, scale: float, magnitude: torch.Tensor
) -> torch.Tensor:
    """What each output is multiplied by: its magnitude over the norm of its row in W + scale·B·A.
    The norm counts as a constant (Liu and others, 2024, section 4.3)."""
    with torch.no_grad(), torch.autocast(a.device.type, enabled=False):
        norm = torch.addmm(dense_weight(base).float(), b, a, alpha=scale).norm(dim=1)
    return magnitude / norm


def _has_own_forward(base: Any) -> bool:
    """Whether this is a model's own subclass of Linear, which may compute more than x·Wᵀ + b."""
    return isinstance(base, torch.nn.Linear) and type(base).__module__.startswith("transformers")


class LoraLinear(Linear):
    """One active adapter on a frozen linear layer; whatever else goes PEFT's way."""

    def forward(
        self, x: torch.Tensor, *args: Any, source: Recomputed | None = None, **kwargs: Any
    ) -> torch.Tensor:
        name = self.active_adapters[0] if len(self.active_adapters) == 1 else None
        simple = (
            name in self.lora_A
            and not _has_own_forward(self.get_base_layer())
            and not (args or kwargs or self.disable_adapters or self.merged)
            and (not self.training or isinstance(self.lora_dropout[name], torch.nn.Identity))
        )
        if not simple:
            return super().forward(x, *args, **kwargs)
        base = self.get_base_layer()
        a, b, scale = self.lora_A[name].weight, self.lora_B[name].weight, self.scaling[name]
        if name not in self.lora_variant:
            return _adapted_linear(x, a, b, base, scale, True, source)
        out = _adapted_linear(x, a, b, base, scale, False, source)
        out = out * _dora_scale(a, b, base, scale, self.lora_magnitude_vector[name].weight)
        return (out if base.bias is None else out + base.bias).to(x.dtype)
