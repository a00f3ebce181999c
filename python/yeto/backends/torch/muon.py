# SPDX-License-Identifier: Apache-2.0
"""--optimizer muon: Muon for the hidden weight matrices, and AdamW for all other tensors.

The update is that of `torch.optim.Muon(adjust_lr_fn="match_rms_adamw")`. That class refuses the
stacked matrices of a mixture of experts and always computes in bfloat16, which most CPUs and older
GPUs only emulate.
"""

import math
from typing import Any

import torch

from yeto.backends.torch.expert_lora import FactorLayout, factor_layouts
from yeto.backends.torch.model import TrainableModel
from yeto.learner.parameters import Slice
from yeto.learner.ranks import Ranks

# The quintic Newton-Schulz iteration of Jordan and others (2024).
_COEFFICIENTS = 3.4445, -4.7750, 2.0315
_ITERATIONS = 5
# AdamW's updates have about this root mean square (Liu and others 2025, arXiv 2502.16982).
_ADAMW_RMS = 0.2


def muon_update(matrices: torch.Tensor) -> torch.Tensor:
    """Each matrix of [..., rows, columns] with its singular vectors kept and its singular values
    made about equal, scaled to the size of an AdamW update. A zero matrix stays zero."""
    if matrices.shape[-2] > matrices.shape[-1]:
        return muon_update(matrices.mT).mT
    a, b, c = _COEFFICIENTS
    x = matrices.reshape(-1, *matrices.shape[-2:])
    x = x / x.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(_ITERATIONS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.mul_(_ADAMW_RMS * math.sqrt(x.shape[-1])).reshape(matrices.shape)


def is_hidden_matrix(name: str, kind: str, tensor: torch.Tensor) -> bool:
    """True for the weights of linear layers, experts and LoRA, but not embeddings or the head."""
    return (
        kind in ("dense", "lora_a", "lora_b")
        and "embed" not in name
        and not name.endswith("bias")
        and tensor.dim() in ((2, 3) if "experts" in name else (2,))
    )


class Muon(torch.optim.Optimizer):
    """Muon for the parameter groups whose "muon" is true, with `betas[0]` as its Nesterov momentum,
    and AdamW for the others. `dtype` is the type of the orthogonalization's matrix products.

    `slices` says which rows of a sharded tensor this rank has. All `ranks` then step together.
    `experts` has the LoRA factors that hold a matrix for each expert.
    """

    def __init__(
        self,
        groups: list[dict[str, Any]],
        betas: tuple[float, float],
        dtype: torch.dtype = torch.float32,
        slices: dict[torch.Tensor, Slice] | None = None,
        ranks: Ranks | None = None,
        experts: dict[torch.Tensor, FactorLayout] | None = None,
    ) -> None:
        super().__init__(groups, {"lr": 0.0, "betas": betas})
        self._dtype = dtype
        self._slices = slices or {}
        self._ranks = ranks or Ranks()
        self._experts = experts or {}
        self._adamw = None
        if others := [group for group in self.param_groups if not group["muon"]]:
            # It shares the groups and the state, so callers see one optimizer.
            self._adamw = torch.optim.AdamW(others, fused=True)
            self._adamw.state = self.state

    def step(self) -> None:
        with torch.no_grad():
            for group in self.param_groups:
                if group["muon"]:
                    for tensor in group["params"]:
                        self._update(tensor, group)
        if self._adamw is not None:
            self._adamw.step()

    def _update(self, tensor: torch.Tensor, group: dict[str, Any]) -> None:
        state, momentum = self.state[tensor], group["betas"][0]
        if not state:
            state["momentum_buffer"] = torch.zeros_like(tensor)
        average = state["momentum_buffer"].lerp_(tensor.grad, 1 - momentum)
        direction = tensor.grad.lerp(average, momentum)
        rows = slice(None)
        # FSDP shards the first dimension, which cuts a matrix but leaves stacked experts whole.
        if tensor.dim() == 2 and (part := self._slices.get(tensor)):
            rows = slice(part.first, part.first + part.rows)
            whole = direction.new_zeros(part.shape)
            whole[rows] = direction
            self._ranks.sum_(whole)
            direction = whole
        if layout := self._experts.get(tensor):
            tensor, direction = layout.split(tensor), layout.split(direction)
        tensor.mul_(1 - group["lr"] * group["weight_decay"])
        tensor.add_(muon_update(direction.to(self._dtype))[rows], alpha=-group["lr"])


def make_muon(
    adapted: TrainableModel, groups: list[dict[str, Any]], betas: tuple[float, float], ranks: Ranks
) -> Muon:
    """Splits AdamW's parameter `groups` into the hidden matrices and the rest."""
    described = zip(adapted.names, adapted.kinds, adapted.tensors, strict=True)
    hidden = {tensor for name, kind, tensor in described if is_hidden_matrix(name, kind, tensor)}
    split = [
        {**group, "params": tensors, "muon": muon}
        for group in groups
        for muon in (True, False)
        if (tensors := [tensor for tensor in group["params"] if (tensor in hidden) == muon])
    ]
    dtype = torch.bfloat16 if adapted.dtype == torch.bfloat16 else torch.float32
    return Muon(
        split, betas, dtype, dict(adapted.rows.values()), ranks, factor_layouts(adapted.model)
    )
