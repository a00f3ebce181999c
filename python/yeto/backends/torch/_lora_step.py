# SPDX-License-Identifier: Apache-2.0
"""Casts all LoRA factors once a step, and adds up all their gradients once a pass.

Done layer by layer, these are more than half of an adapter's calls, and the GPU waits for them.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch

from yeto.backends.torch._lora_groups import find_groups
from yeto.backends.torch._lora_products import (
    Factors,
    Prepared,
    Projection,
    plain_projection,
    project,
    trained_factors,
)
from yeto.errors import first_line
from yeto.kernels.check import Tolerance, as_rows, worst
from yeto.learner.fast_paths import FastPath, claim
from yeto.learner.log import log

# Adding up a bucket takes a float32 copy of it. That is 256 MiB, which the loss has freed by then.
_BUCKET_VALUES = 1 << 26

claim(FastPath.LORA, __name__)


class LoraStep:
    """Speeds up the LoRA layers of a model that computes in `dtype`, if it has any."""

    def __init__(self, model: torch.nn.Module, device: torch.device, dtype: torch.dtype) -> None:
        self._groups = find_groups(model)
        self._buckets: list[_Bucket] = []
        if self._groups and _needs_buckets(device, dtype):
            if not check_products(device, dtype):
                self._groups = []
            projections = [group.projections() for group in self._groups]
            self._buckets = [_Bucket(part, dtype) for part in _in_buckets(projections)]
        for group in self._groups:
            group.attach()

    @contextmanager
    def passes(self) -> Iterator[None]:
        """Inside, the factors must not change. `add_gradients` must follow the last backward pass,
        and their `.grad` must exist before the first."""
        for group in self._groups:
            if group.has_wasted_outputs:
                group.detach()
        prepared = [one for bucket in self._buckets for one in bucket.cast()]
        for group, one in zip(self._groups, prepared, strict=False):
            group.prepared = one
        try:
            yield
        finally:
            for group in self._groups:
                group.prepared = None

    def add_gradients(self) -> None:
        for bucket in self._buckets:
            bucket.add_gradients()


class _Bucket:
    """The cast factors of some groups in one buffer, and their gradients in another."""

    def __init__(self, groups: Sequence[Sequence[Projection]], dtype: torch.dtype) -> None:
        self._trained = [tensor for group in groups for tensor in trained_factors(group)]
        values = self._trained[0].new_empty(sum(map(_size, groups)), dtype=dtype)
        self._factors = _views(values, groups)
        self._copies = [view for factors in self._factors for view in factors.separate()]
        self._flat_gradients = torch.empty_like(values)
        self._gradients = _views(self._flat_gradients, groups)
        self._written: set[int] = set()  # The groups whose gradients wait to be added.

    @torch.no_grad()
    def cast(self) -> list[Prepared]:
        """This also forgets the gradients of a pass that has failed."""
        self._written.clear()
        torch._foreach_copy_(self._copies, self._trained)
        return [
            Prepared(factors, partial(self._claim, index))
            for index, factors in enumerate(self._factors)
        ]

    @torch.no_grad()
    def add_gradients(self) -> None:
        if self._written:
            # The addition is one kernel only if both sides have the same type.
            parts = torch._utils._unflatten_dense_tensors(
                self._flat_gradients.float(), self._trained
            )
            torch._foreach_add_([tensor.grad for tensor in self._trained], parts)
            self._written.clear()

    def _claim(self, group: int) -> Factors:
        if group in self._written:  # The pass has used these layers more than once.
            self.add_gradients()
        if not self._written:
            self._flat_gradients.zero_()
        self._written.add(group)
        return self._gradients[group]


def check_products(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether `project` with prepared factors computes right on this device. It warns if not."""
    if problem := _problem(device, dtype):
        log.warning(f"shared LoRA products are not used: {problem}")
    return not problem


def _needs_buckets(device: torch.device, dtype: torch.dtype) -> bool:
    """On a CPU in float32 there is nothing to cast, and calls are cheap."""
    return bool(device.type != "cpu" or dtype != torch.float32)


def _size(group: Sequence[Projection]) -> int:
    return sum(tensor.numel() for tensor in trained_factors(group))


def _in_buckets(groups: list[list[Projection]]) -> Iterator[list[list[Projection]]]:
    bucket: list[list[Projection]] = []
    size = 0
    for group in groups:
        if bucket and size + _size(group) > _BUCKET_VALUES:
            yield bucket
            bucket = []
            size = 0
        bucket.append(group)
        size += _size(group)
    if bucket:
        yield bucket


def _views(flat: torch.Tensor, groups: Sequence[Sequence[Projection]]) -> list[Factors]:
    views = []
    for group, part in zip(groups, flat.split([_size(group) for group in groups]), strict=True):
        rank, width = group[0].a.shape
        a, *each_b = part.split([len(group) * rank * width, *(one.b.numel() for one in group)])
        views.append(Factors(a.view(-1, width), [b.view(-1, rank) for b in each_b]))
    return views


@torch.enable_grad()
def _problem(device: torch.device, dtype: torch.dtype) -> str | None:
    """Compares the outputs and gradients of two small layers with the formula in float32."""
    generator = torch.Generator().manual_seed(1)

    def draw(*shape: int) -> torch.Tensor:
        return (torch.randn(shape, generator=generator) / 4).to(device).requires_grad_()

    x = draw(37, 64)
    group = [
        Projection(draw(width, 64).detach, None, draw(8, 64), draw(width, 8), 2.0)
        for width in (48, 16)
    ]
    leaves = [x, *trained_factors(group)]
    weights = draw(37, 64).detach()

    def formula(precision: torch.dtype) -> list[torch.Tensor]:
        cast = [one._replace(weight=partial(one.weight().to, precision)) for one in group]
        out = torch.cat([plain_projection(x.to(precision), one) for one in cast], dim=1)
        return [out, *torch.autograd.grad(out, leaves, weights.to(precision))]

    expected, plain = formula(torch.float32), formula(dtype)
    for leaf in leaves:
        leaf.grad = torch.zeros_like(leaf)
    try:
        bucket = _Bucket([group], dtype)
        fast = torch.cat(project(x.to(dtype), group, None, bucket.cast()[0]), dim=1)
        fast.backward(weights.to(dtype))
        bucket.add_gradients()
    except RuntimeError as failure:
        return first_line(failure)
    results = zip([fast, *(leaf.grad for leaf in leaves)], expected, plain, strict=True)
    found = worst(Tolerance.of(dtype).compare("a result", *map(as_rows, one)) for one in results)
    return None if found.passed else str(found)
