# SPDX-License-Identifier: Apache-2.0
"""Turns images into the embeddings of their tokens, with the model's tower and projector."""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch

from yeto.errors import YetoError
from yeto.tasks.vision import parts
from yeto.text.processor import ImageInput

CACHE_BYTES = 512 << 20  # Of host memory on each rank. The least recently used images leave.
AHEAD_TOKENS = 8192  # Images of so many tokens are decoded ahead. With Qwen that is 200 MB.
_DECODERS = 4  # Threads on each rank.
_GPU_TILES = 4  # So many of SmolVLM's tiles share a pass. A CPU is no faster with more than one.


class Features(NamedTuple):
    """`values` is [levels, tokens, width]. Level 0 replaces the tokens' embeddings, and Qwen3-VL
    adds each further one after a decoder layer. `grid` is Qwen's `image_grid_thw`, on the host."""

    values: torch.Tensor
    grid: torch.Tensor | None


class Encoder:
    """Each image has a pass of its own, so neither its features nor a frozen tower's memory depend
    on the batch. If nothing of tower and projector is trained, features are cached."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._trained = any(
            value.requires_grad for name, value in model.named_parameters() if parts.is_vision(name)
        )
        self._cache: OrderedDict[str, Features] = OrderedDict()
        self._cached_bytes = 0
        self._decoder = _Decoder()

    def prefetch(self, images: Iterable[ImageInput]) -> None:
        """Announces the images of the next calls, in order."""
        self._decoder.expect(image for image in images if image.key not in self._cache)

    def __call__(self, images: Iterable[ImageInput], device: torch.device) -> dict[str, Features]:
        """The features of each image, by its key."""
        if self._trained:
            # Gradient checkpointing sets hooks that would send gradients through a frozen tower.
            self._model.disable_input_require_grads()
        found, missing = {}, []
        for image in dict.fromkeys(images):
            if known := self._cache.get(image.key):
                self._cache.move_to_end(image.key)
                found[image.key] = Features(known.values.to(device), known.grid)
            else:
                missing.append(image)
        with torch.set_grad_enabled(self._trained and torch.is_grad_enabled()):
            for image, arrays in zip(missing, self._decoder.pixels(missing), strict=True):
                found[image.key] = features = self._encode(arrays, device)
                _check_count(image, features)
        if not self._trained:
            for image in missing:  # Only now, because a copy to the host waits for the device.
                self._remember(image.key, found[image.key])
        return found

    def _encode(self, arrays: dict[str, Any], device: torch.device) -> Features:
        inputs = {name: torch.from_numpy(array) for name, array in arrays.items()}
        values, grid = [], inputs.pop("image_grid_thw", None)
        layout = {} if grid is None else _patch_layout(self._model.model.visual, grid, device)
        if "image_sizes" in inputs:  # Pixtral slices by these, so they stay on the host.
            layout["image_sizes"] = inputs.pop("image_sizes")
        for part in _passes(inputs, 1 if device.type == "cpu" else _GPU_TILES):
            moved = _moved(part, device) | layout
            out = _image_features(self._model.model, moved)
            levels = [out.pooler_output, *out.get("deepstack_features", ())]
            values.append(torch.stack([torch.vstack(tuple(level)) for level in levels]))
        return Features(torch.cat(values, dim=1), grid)

    def _remember(self, key: str, features: Features) -> None:
        self._cache[key] = Features(features.values.cpu(), features.grid)
        self._cached_bytes += features.values.nbytes
        while self._cached_bytes > CACHE_BYTES:
            self._cached_bytes -= self._cache.popitem(last=False)[1].values.nbytes


class _Decoder:
    """Decodes and resizes images in threads. A large photo takes about as long as a GPU needs to
    train on it, so this has to happen during earlier passes."""

    def __init__(self) -> None:
        self._pool = ThreadPoolExecutor(_DECODERS, "image")
        self._queue: dict[ImageInput, Future[dict[str, Any]] | None] = {}

    def expect(self, images: Iterable[ImageInput]) -> None:
        """Replaces the queue, and keeps the work that was done for these images."""
        self._queue = {image: self._queue.get(image) for image in images}
        self._start()

    def pixels(self, images: Sequence[ImageInput]) -> Iterator[dict[str, Any]]:
        """Those of distinct images, which need not be expected."""
        self.expect([*images, *self._queue])
        for image in images:
            started = self._queue.pop(image)
            assert started is not None
            self._start()
            yield started.result()

    def _start(self) -> None:
        tokens = 0
        for image, started in self._queue.items():
            self._queue[image] = started or self._pool.submit(image.pixels)
            if (tokens := tokens + image.tokens) >= AHEAD_TOKENS:
                return


def _image_features(model: Any, inputs: dict[str, torch.Tensor]) -> Any:
    with ExitStack() as hooks:
        if model.config.model_type == "mistral3":
            # It squeezes a batch axis that is not there, and so fails on an image of one token.
            projector = model.multi_modal_projector
            hooks.enter_context(projector.register_forward_hook(lambda _, __, out: out[None]))
        return model.get_image_features(**inputs, return_dict=True)


def _patch_layout(tower: Any, grid: torch.Tensor, device: torch.device) -> dict[str, torch.Tensor]:
    """What Qwen's tower derives from the grid. It would do so on the device, and wait for that in
    each layer."""
    from transformers import vision_utils as library

    merge = tower.spatial_merge_size
    on_device = {"position_ids": library.get_vision_position_ids(grid, merge)}
    on_host = {"image_grid_thw": grid}
    if hasattr(tower, "num_grid_per_side"):  # Qwen3 has learned positions.
        indices, weights = library.get_vision_interpolation_indices_and_weights(
            grid,
            tower.num_grid_per_side,
            tower.interpolation_mode,
            tower.interpolation_align_corners,
            merge,
        )
        on_device |= {"interp_indices": indices, "interp_weights": weights}
    if hasattr(tower, "window_size"):  # Qwen2.5 attends within windows.
        order, ends = library.get_vision_window_index(
            grid, merge, tower.window_size, tower.patch_size
        )
        on_device["window_index"] = order
        on_host["cu_window_seqlens"] = ends
    return _moved(on_device, device) | on_host


def _moved(tensors: dict[str, torch.Tensor], device: torch.device) -> dict[str, torch.Tensor]:
    return {name: tensor.to(device, non_blocking=True) for name, tensor in tensors.items()}


def _passes(inputs: dict[str, torch.Tensor], tiles: int) -> Iterator[dict[str, torch.Tensor]]:
    """SmolVLM's pixels are [1, tiles, channels, height, width], and its tiles are independent."""
    pixels = inputs["pixel_values"]
    if pixels.dim() < 5:
        yield inputs
        return
    for begin in range(0, pixels.shape[1], tiles):
        yield {name: tensor[:, begin : begin + tiles] for name, tensor in inputs.items()}


def _check_count(image: ImageInput, features: Features) -> None:
    if (count := features.values.shape[1]) != image.tokens:
        raise YetoError(
            "E_MODEL",
            f"the vision tower gives {count} tokens for an image, but the processor {image.tokens}",
            f"image {image.key}",
            "use the *processor_config.json files that belong to this model",
        )
