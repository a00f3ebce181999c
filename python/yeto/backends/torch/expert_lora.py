# SPDX-License-Identifier: Apache-2.0
"""LoRA on fused experts, in the layout of PEFT's `target_parameters`.

With E experts of rank r, A is [E·r, in] and B is [out, r·E]. Expert e has r adjacent rows of A from
e·r, but the columns e, e + E, e + 2E, … of B.
"""

from typing import Any, NamedTuple

import torch


class FactorLayout(NamedTuple):
    experts: int
    axis: int  # The one that the experts share: 0 in A, 1 in B.

    def split(self, factor: torch.Tensor) -> torch.Tensor:
        """A view of A as [experts, r, in], or of B as [experts, out, r]."""
        if self.axis == 0:
            return factor.unflatten(0, (self.experts, -1))
        return factor.unflatten(1, (-1, self.experts)).permute(2, 0, 1)


def wrappers_of(module: Any) -> dict[str, Any]:
    """PEFT wraps a module of experts once for each adapted weight. These are the wrappers from
    `module` inwards, by the name of that weight."""
    found = {}
    while hasattr(module, "parameter_name"):
        found[module.parameter_name], module = module, module.base_layer
    return found


def expert_wrappers(model: Any) -> list[Any]:
    """All wrappers of a model's experts. That of a router has a single matrix."""
    return [one for one in filter(wrappers_of, model.modules()) if one.num_experts > 1]


def factor_layouts(model: Any) -> dict[torch.Tensor, FactorLayout]:
    """Those of all LoRA factors of a model's experts, for the optimizer. The syncer knows only one
    rank, so an expert's weight with twice the rank of the others counts as two experts."""
    ranks = {one: max(one.r.values()) for one in expert_wrappers(model)}
    lowest = min(ranks.values(), default=1)
    return {
        factor: FactorLayout(wrapper.num_experts * rank // lowest, axis)
        for wrapper, rank in ranks.items()
        for axis, side in enumerate((wrapper.lora_A, wrapper.lora_B))
        for factor in side.parameters()
    }


def factors_of(wrapper: Any, experts: slice = slice(None)) -> tuple[torch.Tensor, torch.Tensor]:
    """A as [experts, r, in], and B times the adapter's scale as [experts, out, r]."""
    a, b, scale = unscaled_factors(wrapper)
    return a[experts], b[experts] * scale


def unscaled_factors(wrapper: Any) -> tuple[torch.Tensor, torch.Tensor, float]:
    (name,) = wrapper.active_adapters
    a = FactorLayout(wrapper.num_experts, 0).split(wrapper.lora_A[name].weight)
    b = FactorLayout(wrapper.num_experts, 1).split(wrapper.lora_B[name].weight)
    return a, b, wrapper.scaling[name]


def add_update(
    out: torch.Tensor, x: torch.Tensor, ids: torch.Tensor | None, a: torch.Tensor, b: torch.Tensor
) -> torch.Tensor:
    """`out` [rows, out] plus what the expert `ids[row]` adds for each row of `x` [rows, in]. `a`
    and `b` are as `factors_of` gives them. For a single expert, `ids` may be None.

    Each row is multiplied with all experts' factors, and the others' results are masked. So there
    are two plain products, where grouped ones would need aligned ranks and on most GPUs a kernel
    call for each expert. PEFT adds B·A to the weights, which in 16 bits rounds away small updates.
    """
    narrow = x @ a.flatten(0, 1).to(x.dtype).t()
    if ids is not None:
        owners = torch.arange(narrow.shape[1], device=x.device) // a.shape[1]
        narrow = narrow.masked_fill(owners != ids[:, None], 0)
    return torch.addmm(out, narrow, b.mT.flatten(0, 1).to(x.dtype))
