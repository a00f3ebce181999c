# SPDX-License-Identifier: Apache-2.0
"""--torch-compile for the layers of a decoder. They get the packed rows as tensors, because the
compiler would make a graph for each tuple of row ends."""

from functools import lru_cache, partial

import torch
from torch.utils._pytree import tree_map_only

from yeto.backends.torch._compile import Arguments, compile_blocks, warn_skipped
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.shard import blocks
from yeto.kernels import flash_attention
from yeto.kernels.attention import Attention
from yeto.kernels.plan import plan_of
from yeto.kernels.rows import lengths, offsets, row_numbers
from yeto.tasks.causal_lm import attention, layers
from yeto.tasks.causal_lm.attention import RowMask, VarlenRows
from yeto.tasks.causal_lm.decoder import decoder_of

# These are for Transformers' own kernels.
_FLASH_KEYWORDS = ("cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k")


def compile_layers(model: TrainableModel, has_images: bool) -> bool:
    """Call it after `attention.choose`. If this model cannot be compiled, it warns and is False."""
    if reason := _obstacle(model, has_images):
        warn_skipped(reason)
        return False
    kernels = plan_of(model.base)
    has_varlen = kernels.uses(Attention) and flash_attention.PACKAGE not in kernels.names
    # FlashAttention is given no dropout.
    has_varlen &= not getattr(model.base.config.get_text_config(), "attention_dropout", 0)
    convert = partial(_with_tensor_rows, has_varlen)
    return compile_blocks(blocks(decoder_of(model.base)), model.dtype, convert)


def _obstacle(model: TrainableModel, has_images: bool) -> str | None:
    decoder = decoder_of(model.base)
    if model.sharded:
        return "the model is sharded with FSDP"
    if has_images:
        return "the data has images"
    if layers.has_experts(model.model):
        return "the model has experts"
    if any(isinstance(layer, torch.nn.Conv1d) for layer in decoder.modules()):
        return "the model has recurrent or convolutional layers"
    if decoder.config._attn_implementation != attention.OWN:
        return f"the model's attention is {decoder.config._attn_implementation}"
    return None


def _with_tensor_rows(has_varlen: bool, arguments: Arguments) -> Arguments:
    args, kwargs = arguments
    states = args[0]  # [batch, length, width]

    def convert(mask: RowMask) -> VarlenRows | torch.Tensor:
        if not has_varlen:
            return _dense_mask(mask, states.device)
        starts = offsets(mask.cu_seqlens, len(states), states.device)
        return VarlenRows(starts, max(lengths(mask.cu_seqlens)), mask.window)

    kwargs = {name: value for name, value in kwargs.items() if name not in _FLASH_KEYWORDS}
    converted: Arguments = tree_map_only(RowMask, convert, (args, kwargs))
    return converted


@lru_cache(maxsize=2)  # A model has layers with and without a window.
def _dense_mask(mask: RowMask, device: torch.device) -> torch.Tensor:
    """bool [1, 1, length, length]: the keys that each query sees."""
    numbers = row_numbers(mask.cu_seqlens, 1, device)
    seen = (numbers.t() == numbers)[None, None].tril()
    return seen if mask.window is None else seen.triu(1 - mask.window)
