# SPDX-License-Identifier: Apache-2.0
"""The native backend's LoRA products in Megatron's linear layers, without tensor parallelism.

Such a layer joins several modules, so their adapters become one: the A matrices are stacked, and
each B fills its rows and columns of a matrix of zeros. That is done once a step, for all layers of
a kind together. Their gradients return to Megatron's buffers once a pass.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from yeto.backends.megatron.pieces import Place
from yeto.backends.torch._lora_products import Factors, Prepared, Projection, project


class AdaptedLayer(NamedTuple):
    linear: Any
    places: Sequence[Place]  # Of the modules that have an adapter.
    adapters: Mapping[str, Any]  # The `Adapter` of each, by the name of its place.


class JoinedLoraStep:
    """Replaces the forward pass of these layers."""

    def __init__(self, layers: Sequence[AdaptedLayer]) -> None:
        by_kind = defaultdict(list)
        for layer in layers:
            layout = tuple((one.groups, one.rows.start, one.rows.stop) for one in layer.places)
            by_kind[layer.linear.weight.shape, layout].append(layer)
        self._stacks = [_Stack(same) for same in by_kind.values()]

    def join_factors(self) -> None:
        """Must come between a change of the adapters and the next pass."""
        for stack in self._stacks:
            stack.join_factors()

    def add_gradients(self) -> None:
        """Must follow the last backward pass, before Megatron sums the gradients over the ranks."""
        for stack in self._stacks:
            stack.add_gradients()


class _Stack:
    """The joined factors of layers of one kind, and their gradients."""

    def __init__(self, layers: Sequence[AdaptedLayer]) -> None:
        self._places = layers[0].places
        # By module, then by layer.
        self._adapters = list(zip(*(layer.adapters.values() for layer in layers), strict=True))
        weight = layers[0].linear.weight
        rank = sum(adapters[0].linear_in.out_features for adapters in self._adapters)
        self._a = weight.new_zeros(len(layers), rank, weight.shape[1])
        self._b = weight.new_zeros(len(layers), len(weight), rank)
        self._a_gradient, self._b_gradient = torch.empty_like(self._a), torch.empty_like(self._b)
        self._written: set[int] = set()  # The layers whose gradients wait to be added.
        for index, layer in enumerate(layers):
            layer.linear.forward = partial(self._forward, index, layer.linear)

    @torch.no_grad()
    def join_factors(self) -> None:
        self._written.clear()
        for parameters, block in self._blocks(self._a, self._b):
            block.copy_(torch.stack(parameters).view_as(block))

    @torch.no_grad()
    def add_gradients(self) -> None:
        if not self._written:
            return
        self._written.clear()
        for parameters, block in self._blocks(self._a_gradient, self._b_gradient):
            targets = [one.main_grad for one in parameters]
            # The addition is one kernel only if both sides have the same type and layout.
            values = block.to(targets[0].dtype, memory_format=torch.contiguous_format, copy=True)
            torch._foreach_add_(targets, values.view(-1, *targets[0].shape).unbind())

    def _blocks(self, a: torch.Tensor, b: torch.Tensor) -> Iterator[tuple[list[Any], torch.Tensor]]:
        """Each factor of each module in all layers, and its part of the joined `a` or `b`."""
        count = len(self._places)
        for place, adapters, rows, columns in zip(
            self._places, self._adapters, a.chunk(count, 1), b.chunk(count, 2), strict=True
        ):
            yield [one.linear_in.weight for one in adapters], rows
            block = columns.unflatten(1, (place.groups, -1))[:, :, place.rows]
            yield [one.linear_out.weight for one in adapters], block

    def _forward(self, index: int, linear: Any, x: torch.Tensor) -> tuple[torch.Tensor, Any]:
        adapter = self._adapters[0][index]
        if not adapter.enabled:
            plain: tuple[torch.Tensor, Any] = type(linear).forward(linear, x)
            return plain
        a, b = self._a[index], self._b[index]
        prepared = Prepared(Factors(a, [b]), partial(self._claim, index))
        added, returned = (None, linear.bias) if linear.skip_bias_add else (linear.bias, None)
        # The output needs a gradient even if `x` does not.
        trained = a.detach().requires_grad_()
        projection = Projection(linear.weight.detach, added, trained, b, adapter.scale)
        return project(x, [projection], None, prepared)[0], returned

    def _claim(self, index: int) -> Factors:
        if index in self._written:  # The next backward pass has begun.
            self.add_gradients()
        self._written.add(index)  # Every pass writes those of all layers.
        return Factors(self._a_gradient[index], [self._b_gradient[index]])
