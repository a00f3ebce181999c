# SPDX-License-Identifier: Apache-2.0
"""Trains a few rows of the LM head beside a LoRA adapter, as PEFT's `trainable_token_indices`."""

from collections.abc import Sequence
from typing import Any

import torch
from peft.tuners.trainable_tokens import TrainableTokensLayer
from torch.nn import functional


def token_indices(
    model: Any, ids: Sequence[int], adapted: Sequence[str]
) -> dict[str, list[int]] | None:
    """The setting for `LoraConfig`. PEFT gives a tied head the rows of the embedding, and a head
    among the `adapted` layers needs none."""
    names = {module: name for name, module in model.named_modules()}
    head, embedding = model.get_output_embeddings(), model.get_input_embeddings()
    if not ids or names[head] in adapted:
        return None
    return {names[embedding if head.weight is embedding.weight else head]: list(ids)}


def prepare(model: Any) -> None:
    """Makes the layers that PEFT has added fit for training."""
    for module in model.modules():
        if isinstance(module, TrainableTokensLayer):
            module.__class__ = _TokenRows
    if hasattr(embedding := model.get_input_embeddings(), "token_adapter"):
        embedding.num_embeddings = len(embedding.weight)  # PEFT's wrapper hides it.


class _TokenRows(TrainableTokensLayer):
    """PEFT's layer copies the whole matrix in each call and computes all of its gradient, which
    are 1 GB each in an 8B model. This one corrects the frozen layer's output instead."""

    def get_merged_weights(self, active_adapters: Any) -> Any:
        """The wrapper's `weight`, of which training reads only the shape, type and device."""
        return self.base_layer.weight

    def forward(self, x: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        base: Any = self.base_layer
        out: torch.Tensor = base(x, *args, **kwargs)
        if self.disable_adapters:
            return out
        ((name, rows),) = self.trainable_tokens_delta.items()
        scale = self._get_embed_scale() if isinstance(base, torch.nn.Embedding) else None
        for token, row in zip(self.token_indices[name], rows.to(out.dtype), strict=True):
            if isinstance(base, torch.nn.Embedding):
                scaled = row if scale is None else row * scale.to(row.dtype)
                out = torch.where((x == token)[..., None], scaled, out)
            else:
                bias = None if base.bias is None else base.bias[token : token + 1]
                out[..., token : token + 1] = functional.linear(x, row[None], bias)
        return out
