# SPDX-License-Identifier: Apache-2.0
"""Computes the MLP of a long row in tiles, and keeps only its input (Bekman and others, 2025).

Liger's tiled MLP calls `backward` for each tile, and makes a recomputed layer compute its MLP a
third time. This one returns its gradients to autograd, and computes each tile twice.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import MethodType
from typing import Any

import torch

from yeto.backends.torch.devices import kind_of

_MLP_CLASS = re.compile(r"(mlp|moe|moeblock|feedforward|ffn)$", re.IGNORECASE)


class TiledMlp:
    """Tiles the MLPs of decoder `layers`, dense or with experts, in passes that have more than
    `tile_tokens`. While `is_on` is False, only passes without gradients are tiled, and only those
    with more than `scoring_tokens`."""

    def __init__(self, layers: Sequence[Any], tile_tokens: int, scoring_tokens: float) -> None:
        self.tile_tokens = tile_tokens
        self._scoring_tokens = scoring_tokens
        self._layers = layers
        self.is_on = False
        for layer in layers:
            for mlp in filter(_is_mlp, layer.children()):
                vars(mlp).update(tiling=self, whole_forward=mlp.forward)
                mlp.forward = MethodType(_forward, mlp)

    def switch(self, on: bool) -> None:
        if on != self.is_on:
            self.is_on = on
            for layer in self._layers:
                layer.has_tiled_mlp = on  # Such a layer is not compiled.

    def applies_to(self, x: torch.Tensor) -> bool:
        tokens = x.numel() // x.shape[-1]
        is_long_scoring = tokens > self._scoring_tokens and not torch.is_grad_enabled()
        return tokens > self.tile_tokens and (self.is_on or is_long_scoring)


def _is_mlp(module: torch.nn.Module) -> bool:
    mixes_tokens = any(isinstance(part, torch.nn.Conv1d) for part in module.modules())
    return bool(_MLP_CLASS.search(type(module).__name__)) and not mixes_tokens


def _forward(mlp: Any, *args: Any, **kwargs: Any) -> Any:
    """An MLP with more inputs than the hidden states, such as token ids, is computed whole."""
    if len(args) != 1 or kwargs:
        return mlp.whole_forward(*args, **kwargs)
    return in_tiles(mlp, mlp.whole_forward, args[0])


def in_tiles(mlp: Any, forward: Callable[[torch.Tensor], Any], x: torch.Tensor) -> Any:
    """What `forward`, which computes `mlp`, gives for `x`. It is tiled if a `TiledMlp` says so."""
    if torch.compiler.is_compiling() or not (hasattr(mlp, "tiling") and mlp.tiling.applies_to(x)):
        return forward(x)
    device = x.device.type
    tiles = _Tiles(
        forward,
        mlp.tiling.tile_tokens,
        (device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device)),
        kind_of(x.device).rng_state(),
    )
    first, *others = tiles.split(x.detach())
    with torch.no_grad():
        part, *router_outputs = tiles.compute(first)
    # Activation checkpointing stops repeating a layer once its last input is saved. Saving before
    # computing thus skips the other tiles.
    trained = [one for one in mlp.parameters() if one.requires_grad]
    out = _Gradients.apply(tiles, part.dtype, x, *trained)
    with torch.no_grad():
        targets = tiles.split(out.data)
        targets[0].copy_(part)
        for tile, target in zip(others, targets[1:], strict=True):
            target.copy_(tiles.compute(tile)[0])
    return (out, *[None] * len(router_outputs)) if router_outputs else out


@dataclass(frozen=True)
class _Tiles:
    """One call of an MLP, with what the backward pass needs to repeat it."""

    forward: Callable[[torch.Tensor], Any]
    tokens: int
    autocast: tuple[str, torch.dtype, bool]
    generator: dict[str, torch.Tensor]

    def split(self, states: torch.Tensor) -> Sequence[torch.Tensor]:
        """[..., width] as tiles [1, tokens, width] of about equal length."""
        rows = states.reshape(1, -1, states.shape[-1])
        return rows.tensor_split(-(-rows.shape[1] // self.tokens), dim=1)

    def compute(self, tile: torch.Tensor) -> tuple[Any, ...]:
        """The output, and what a router adds to it, which no layer uses."""
        # Autocast would cache weights that it has cast without gradients.
        with torch.autocast(*self.autocast, cache_enabled=False):
            result = self.forward(tile.clone())  # Router noise is applied in place.
        out, *more = result if isinstance(result, tuple) else (result,)
        return out.view_as(tile), *more


class _Gradients(torch.autograd.Function):
    """The output is empty, and `_forward` fills it."""

    @staticmethod
    def forward(
        ctx: Any, tiles: _Tiles, dtype: torch.dtype, x: torch.Tensor, *trained: torch.Tensor
    ) -> torch.Tensor:
        ctx.save_for_backward(x)
        ctx.tiles = tiles
        ctx.trained = trained
        return x.new_empty(x.shape, dtype=dtype)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        (x,) = ctx.saved_tensors
        tiles, device = ctx.tiles, kind_of(x.device)
        grad_x = x.new_empty(x.shape)
        sums: list[torch.Tensor | None] = [None] * len(ctx.trained)
        generator = device.rng_state()
        device.set_rng_state(tiles.generator)  # Dropout draws the same numbers again.
        try:
            for parts in zip(*map(tiles.split, (x.detach(), grads[0], grad_x)), strict=True):
                _add_gradients(tiles, parts, ctx.trained, sums)
        finally:
            device.set_rng_state(generator)
        return None, None, grad_x, *sums


def _add_gradients(
    tiles: _Tiles,
    parts: Sequence[torch.Tensor],
    trained: Sequence[torch.Tensor],
    sums: list[torch.Tensor | None],
) -> None:
    """`parts` are a tile's input, its output's gradient, and the place for its input's gradient.
    `sums` are float32. Fused LoRA layers add up their gradients themselves."""
    tile, grad_out, grad_in = parts
    with torch.enable_grad():
        out = tiles.compute(tile.requires_grad_())[0]
    of_tile, *of_trained = torch.autograd.grad(out, [tile, *trained], grad_out, allow_unused=True)
    grad_in.copy_(of_tile)
    for index, (total, grad) in enumerate(zip(sums, of_trained, strict=True)):
        if grad is not None:
            sums[index] = grad.float() if total is None else total.add_(grad)
