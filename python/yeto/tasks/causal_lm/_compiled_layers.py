# SPDX-License-Identifier: Apache-2.0
"""--torch-compile for the layers of a decoder."""

import torch

from yeto.backends.torch._compile import Arguments, compile_blocks, warn_skipped
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.shard import blocks
from yeto.kernels import flash_attention
from yeto.kernels.attention import Attention
from yeto.kernels.plan import plan_of
from yeto.tasks.causal_lm import attention, layers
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
    decoder = decoder_of(model.base)
    for module in decoder.modules():
        module.compiles_flash_attention = has_varlen
    return compile_blocks(blocks(decoder), model.dtype, _without_flash_keywords)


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
    if not attention.is_own(decoder):
        return f"the model's attention is {decoder.config._attn_implementation}"
    return None


def _without_flash_keywords(arguments: Arguments) -> Arguments:
    args, kwargs = arguments
    return args, {name: value for name, value in kwargs.items() if name not in _FLASH_KEYWORDS}
