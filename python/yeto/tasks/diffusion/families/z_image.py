# SPDX-License-Identifier: Apache-2.0
"""Z-Image, which takes lists, counts time backwards and predicts the negative velocity."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from yeto.tasks.diffusion.family import Batch, DynamicShift, Family, renamed

if TYPE_CHECKING:
    from torch import Tensor

_ATTENTION = {
    "attention.to_q attention.to_k attention.to_v": "attention.qkv",
    "attention.to_out.0": "attention.out",
}


class ZImage(Family):
    pipeline = "ZImagePipeline"
    training_shift = DynamicShift()  # Its report says that it is that of Flux.
    text_parameters = 4e9
    text_width = 2560
    no_guidance = 0
    original_names = {
        ours: theirs
        for blocks in ("layers", "noise_refiner", "context_refiner")
        for ours, theirs in renamed(blocks, blocks, _ATTENTION).items()
    }

    def names_for(self, style: str) -> Mapping[str, str]:
        return {}  # Files with the fused names are only read.

    def encode_text(self, pipe: Any, caption: str, device: Any) -> dict[str, Tensor]:
        texts, _ = pipe.encode_prompt(caption, device, do_classifier_free_guidance=False)
        return {"prompt_embeds": texts[0][None]}

    def text_argument(self, embedding: Tensor) -> Any:
        return list(embedding)

    def arguments(self, pipe: Any, batch: Batch) -> dict[str, Any]:
        return {
            "x": list(batch.noisy),
            "t": (1000 - batch.time) / 1000,
            "cap_feats": list(batch.text["prompt_embeds"]),
        }

    def prediction(self, pipe: Any, output: Any, batch: Batch) -> Tensor:
        import torch

        return -torch.stack(output)
