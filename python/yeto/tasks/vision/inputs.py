# SPDX-License-Identifier: Apache-2.0
"""What a text decoder needs for rows with images: embeddings, positions and masks.

A multimodal model of Transformers makes these itself, but only for one example in each sequence,
and it takes every placeholder for a part of an image, even one that a policy has generated.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch

from yeto.decoder.layout import Layout
from yeto.kernels import rows
from yeto.tasks.causal_lm import attention
from yeto.tasks.causal_lm.batch import Batch, PlacedImage, place_images
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.vision.encoder import Encoder, Features
from yeto.tasks.vision.masks import Span, bidirectional_layers
from yeto.text.processor import ImageInput


class VisionInputs:
    """For a whole Transformers model. It caches the features of a tower that requires no gradient,
    so make a new one if those weights are replaced."""

    def __init__(self, model: Any) -> None:
        self._model, self._decoder = model, decoder_of(model)
        self.encoder = Encoder(model)
        if hasattr(self._decoder, "_deepstack_process"):
            self._decoder._deepstack_process = partial(_add_features, type(self._decoder))

    @contextmanager
    def applied(self, batch: Batch, layout: Layout | None = None) -> Iterator[Any]:
        """A forward pass inside, of the model or its decoder, sees the batch's images. A training
        pass has a `layout`. Yields the positions of that pass."""
        shared = layout.shared if layout else None
        features = self.encoder((placed.image for placed in batch.images), batch.ids.device)
        kept = shared.kept.cpu().numpy() if shared else np.arange(batch.ids.numel())
        # For each token of the batch, its place in the pass, or -1.
        places = np.full(batch.ids.numel(), -1)
        places[kept] = np.arange(len(kept))
        ids, positions = batch.ids, self._positions(batch, features)
        if shared:
            ids, positions = shared.select(ids), positions.index_select(-1, shared.kept)
        inputs = self._embeddings(ids, batch.images, places, features) | {"position_ids": positions}
        if bidirectional_layers(self._model.config):
            if layout and attention.is_own(self._model):
                inputs["attention_mask"] = self._row_masks(batch, layout, places)
            else:
                inputs["attention_mask"] = self._dense_masks(batch, inputs)
        with self._decoder.register_forward_pre_hook(
            lambda _module, args, given: (args, given | inputs), prepend=True, with_kwargs=True
        ):
            yield positions

    @contextmanager
    def prompt(self, ids: Sequence[int], images: Sequence[ImageInput]) -> Iterator[int]:
        """As `applied`, for the prefill of one prompt without padding into an empty cache. Yields
        what must be added to the index of each later token to get its position."""
        tokens = torch.tensor([ids], device=self._decoder.device)
        placed, none = place_images(np.array(ids), (0, len(ids)), [images]), tokens[0, :0]
        with self.applied(Batch(tokens, none, none, len(ids), (), images=placed)) as positions:
            rotary = positions[1:] if positions.dim() == 3 else positions
            yield int(rotary.max()) + 1 - len(ids)

    def _embeddings(
        self,
        ids: torch.Tensor,
        images: Sequence[PlacedImage],
        places: np.ndarray,
        features: dict[str, Features],
    ) -> dict[str, Any]:
        found, parts = [], []
        for image, tokens in images:
            skipped = int((places[tokens] < 0).sum())  # They are in a shared prefix.
            found.append(places[tokens[skipped:]])
            parts.append(features[image.key].values[:, skipped:])
        index = ids.new_tensor(np.concatenate(found))
        config = self._decoder.config
        # Gemma 4 has an embedding for each layer, in which an image counts as padding.
        per_layer = getattr(config, "hidden_size_per_layer_input", 0)
        ids = (
            ids.flatten().index_fill(0, index, config.pad_token_id if per_layer else 0).view_as(ids)
        )
        text = self._model.get_input_embeddings()(ids)
        first, *deeper = torch.cat(parts, dim=1).to(text.dtype)
        embedded = text.flatten(0, 1).index_copy(0, index, first).view_as(text)
        inputs = {"input_ids": None, "inputs_embeds": embedded}
        if per_layer:
            inputs["per_layer_inputs"] = self._decoder.get_per_layer_inputs(ids, None)
        if deeper:
            inputs |= {"visual_pos_masks": index, "deepstack_visual_embeds": deeper}
        return inputs

    def _positions(self, batch: Batch, features: dict[str, Features]) -> torch.Tensor:
        """[sequences, length]. For Qwen [4, sequences, length]: the plain positions, and then
        those in time, height and width. Its decoder also accepts the plain ones, and is wrong."""
        ends, shape = _row_ends(batch), batch.ids.shape
        plain = torch.cat([torch.arange(length) for length in rows.lengths(ends)])
        if not hasattr(self._model.model, "get_rope_index"):
            return plain.view(shape).to(batch.ids.device)
        positions, is_image = plain.repeat(4, 1), torch.zeros_like(plain)
        grids: dict[int, list[Any]] = defaultdict(list)
        for image, tokens in batch.images:
            is_image[tokens] = 1
            grids[bisect_right(ends, tokens[0])].append(features[image.key].grid)
        for after, of_row in grids.items():
            row = slice(ends[after - 1], ends[after])
            axes, _ = self._model.model.get_rope_index(
                plain[None, row],  # It reads only the shape of the ids.
                mm_token_type_ids=is_image[None, row],
                image_grid_thw=torch.cat(of_row),
            )
            positions[1:, row] = axes[:, 0]
        return positions.view(4, *shape).to(batch.ids.device)

    def _row_masks(
        self, batch: Batch, layout: Layout, places: np.ndarray
    ) -> dict[str, attention.RowMask]:
        ends = _row_ends(batch)
        spans = tuple(
            Span(ends[bisect_right(ends, first) - 1], first, len(tokens), int(places[first]))
            for _, tokens in batch.images
            if places[first := int(tokens[0])] >= 0
        )
        return {
            kind: attention.RowMask(layout, window, spans if ahead else ())
            for kind, window, ahead in self._layer_types()
        }

    def _dense_masks(self, batch: Batch, inputs: dict[str, Any]) -> dict[str, Any]:
        """For the library's attention. Gemma's own function misplaces images in packed rows."""
        from transformers import masking_utils as library

        ids, numbers = batch.ids, torch.full((batch.ids.numel(),), -1)
        for number, (_, tokens) in enumerate(batch.images):
            numbers[tokens] = number
        same_image = library.blockwise_overlay(numbers.view_as(ids).to(ids.device))
        same_row = library.packed_sequence_mask_function((inputs["position_ids"] == 0).cumsum(1))
        return {
            kind: library.create_causal_mask(
                self._decoder.config,
                inputs["inputs_embeds"],
                None,
                None,
                or_mask_function=same_image if ahead else None,
                and_mask_function=library.and_masks(
                    same_row, library.sliding_window_overlay(window or ids.shape[1])
                ),
            )
            for kind, window, ahead in self._layer_types()
        }

    def _layer_types(self) -> Iterator[tuple[str, int | None, bool]]:
        """Each with its window, and whether it looks ahead within an image."""
        windows = {"full_attention": None, "sliding_attention": self._decoder.config.sliding_window}
        for kind, window in windows.items():
            yield kind, window, kind in bidirectional_layers(self._model.config)


def _add_features(
    kind: Any, states: torch.Tensor, places: torch.Tensor, features: torch.Tensor
) -> Any:
    """Qwen3-VL's `_deepstack_process`, which then also takes flat positions. With a mask it waits
    for the device seven times."""
    if places.dtype == torch.bool:
        return kind._deepstack_process(None, states, places, features)
    return states.flatten(0, 1).index_add(0, places, features.to(states.dtype)).view_as(states)


def _row_ends(batch: Batch) -> rows.Ends:
    """In the flat ids, whether the rows are packed or padded."""
    return batch.cu_seqlens or tuple(range(0, batch.ids.numel() + 1, batch.ids.shape[1]))
