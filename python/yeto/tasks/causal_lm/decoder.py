# SPDX-License-Identifier: Apache-2.0
"""Finds the part of a model that turns text tokens into hidden states."""

from typing import Any


def decoder_of(base: Any) -> Any:
    """The text decoder of a Transformers model, without the head and without the towers of a
    multimodal wrapper. It is `base` itself if the model has no such part."""
    decoder = base.get_decoder() if hasattr(base, "get_decoder") else base
    head = base.get_output_embeddings()
    # Llama 4 names the whole language model as its decoder.
    if any(child is head for child in decoder.children()):
        return getattr(decoder, "model", base)
    return decoder
