# SPDX-License-Identifier: Apache-2.0
"""Finds the LoRA layers that get the same input, and computes them together."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch

from yeto.backends.torch._lora_products import Prepared, Projection, Recomputed, project
from yeto.learner.fast_paths import FastPath, claim

# Children of one module, in the order in which Transformers and Diffusers call them. The names are
# only a guess, and `LoraGroup` checks it at each call.
_SAME_INPUT = (
    ("q_proj", "q_a_proj", "kv_a_proj_with_mqa", "k_proj", "v_proj"),
    ("gate_proj", "up_proj"),
    ("w1", "w3"),
    ("in_proj_qkv", "in_proj_z", "in_proj_b", "in_proj_a"),
    ("in_proj_qkvz", "in_proj_ba"),
    ("to_q", "to_k", "to_v"),
    ("add_q_proj", "add_k_proj", "add_v_proj"),
)
_CROSS_ATTENTION_QUERY = "attn2.to_q"

claim(FastPath.LORA, __name__)


class LoraGroup:
    """A call of the first of these `LoraLinear` layers computes all, and the others then take their
    outputs. A layer that gets another input computes its own."""

    def __init__(self, layers: Sequence[Any]) -> None:
        self.layers = layers
        self.prepared: Prepared | None = None
        self.has_wasted_outputs = False
        self._input: torch.Tensor | None = None
        self._input_version = 0
        self._outputs: dict[Any, torch.Tensor] = {}

    def projections(self) -> list[Projection]:
        return [layer.projection() for layer in self.layers]

    def attach(self) -> None:
        for layer in self.layers:
            layer.input_group = self

    def detach(self) -> None:
        """Never between a forward pass and its recomputation, which must save the same tensors."""
        for layer in self.layers:
            layer.input_group = None

    def outputs(self, x: torch.Tensor, source: Recomputed | None = None) -> Sequence[torch.Tensor]:
        """Of all layers."""
        return project(x, self.projections(), source, self.prepared)

    def output(self, layer: Any, x: torch.Tensor, source: Recomputed | None) -> torch.Tensor:
        if layer is self.layers[0]:
            out, *others = self.outputs(x, source)
            self._outputs = dict(zip(self.layers[1:], others, strict=True))
            self._input = x
            self._input_version = x._version
        elif layer in self._outputs and x._version == self._input_version and self._input is x:
            out = self._outputs.pop(layer)
        else:
            (out,) = project(x, [layer.projection()], source)
        if not self._outputs:
            self._input = None
        return out

    def _after_parent(self, _parent: Any, _inputs: Any, result: Any) -> None:
        """`result` is None if the parent has raised, such as when it ran out of memory."""
        if self._outputs:
            self.has_wasted_outputs |= result is not None
            self._outputs = {}
            self._input = None


def find_groups(model: torch.nn.Module) -> list[LoraGroup]:
    """A group for each plain LoRA layer in the numbered blocks of the model. That leaves out the
    head, whose gradients the loss takes itself."""
    groups = []
    for path, parent in model.named_modules():
        if not any(part.isdigit() for part in path.split(".")):
            continue
        for layers in _by_input(path, parent):
            groups.append(LoraGroup(layers))
            if len(layers) > 1:
                parent.register_forward_hook(groups[-1]._after_parent, always_call=True)
    return groups


def _by_input(path: str, parent: torch.nn.Module) -> Iterator[list[Any]]:
    layers: dict[str, Any] = {
        name: child for name, child in parent.named_children() if getattr(child, "is_plain", False)
    }
    for names in _SAME_INPUT:
        found = [
            name
            for name in names
            if name in layers and not f"{path}.{name}".endswith(_CROSS_ATTENTION_QUERY)
        ]
        projections = [layers[name].projection() for name in found]
        if len({(one.a.shape, one.scale) for one in projections}) == 1:
            yield [layers.pop(name) for name in found]
    for layer in layers.values():
        yield [layer]
