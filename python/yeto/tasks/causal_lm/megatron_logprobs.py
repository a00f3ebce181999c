# SPDX-License-Identifier: Apache-2.0
"""Chunked log-probs under a head whose vocabulary is split over the tensor-parallel ranks."""

from typing import Any

import torch
from megatron.core import parallel_state, tensor_parallel

from yeto.backends.megatron.head import head_weight
from yeto.backends.torch.devices import kind_of
from yeto.decoder.head import Head


class SplitHead(Head):
    """Of a GPTModel's last stage, after `skip_head`. Without top-k and top-p, the ranks exchange
    only two numbers for each target."""

    def __init__(self, model: Any, chunk_bytes: int | None) -> None:
        weight = head_weight(model)
        chunk_bytes = chunk_bytes or kind_of(weight.device).loss_chunk_bytes
        super().__init__(weight, len(weight), chunk_bytes)
        self.ranks = parallel_state.get_tensor_model_parallel_world_size()
        self.rank = parallel_state.get_tensor_model_parallel_rank()

    def join(self, columns: torch.Tensor) -> torch.Tensor:
        return tensor_parallel.gather_from_tensor_model_parallel_region(columns)
