# SPDX-License-Identifier: Apache-2.0
"""Leaves a GPTModel's output head to the loss, which applies it in chunks and only to targets."""

from typing import Any

import torch
from megatron.core import tensor_parallel


def skip_head(model: Any) -> None:
    """The last stage then returns the hidden states of all tokens, [batch, length, width], in place
    of logits. Their gradient is summed over the tensor-parallel ranks."""
    join = tensor_parallel.copy_to_tensor_model_parallel_region
    if model.config.sequence_parallel:
        join = tensor_parallel.gather_from_sequence_parallel_region
    if model.post_process:
        model.output_layer.forward = lambda hidden, *_, **__: (join(hidden), None)


def head_weight(model: Any) -> torch.Tensor:
    """This rank's rows of the head, on the last stage."""
    weight = model.output_layer.weight
    return model.shared_embedding_or_output_weight() if weight is None else weight
