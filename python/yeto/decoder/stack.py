# SPDX-License-Identifier: Apache-2.0
"""Makes the decoder of a Transformers model pass its rows through `block.forward`.

It does so while its attention implementation is `BLOCK` and a `Layout` is applied. Other calls,
such as those of generation, get Transformers' code. Each layer is still called as a module, so
FSDP, recomputation, offloading and --torch-compile wrap it as they wrap any other.
"""

from functools import cache, partial
from types import MethodType
from typing import Any

import torch

from yeto.decoder import block, layout
from yeto.kernels.norms import GatedNorm, Norm
from yeto.kernels.operation import Operation
from yeto.kernels.plan import PLAIN, KernelPlan
from yeto.kernels.rotary import Rotary
from yeto.kernels.swiglu import SwiGlu
from yeto.learner.fast_paths import FastPath, claim, is_on

BLOCK = "yeto_block"
_FAMILIES = {"llama", "qwen2", "qwen3", "qwen3_moe", "qwen3_5_text"}

claim(FastPath.DECODER_BLOCK, __name__)


def install(decoder: Any) -> bool:
    """With reference kernels. False if the block is not for this model."""
    config = decoder.config
    is_stock = type(decoder).__module__.startswith("transformers.models.")
    is_known = is_stock and config.model_type in _FAMILIES and config.hidden_act == "silu"
    if not (is_known and is_on(FastPath.DECODER_BLOCK)):
        return False
    decoder.forward = MethodType(_forward, decoder)
    for layer in decoder.layers:
        layer.__class__ = _with_block(layer.__class__)
    bind(decoder, PLAIN, torch.float32)
    return True


def is_in_use(decoder: Any) -> bool:
    return bool(decoder.config._attn_implementation == BLOCK)


def operations(decoder: Any, dtype: torch.dtype) -> dict[str, Operation]:
    """Those of a block that computes in `dtype`, by their names in `block.Kernels`."""
    config, eps = decoder.config, decoder.config.rms_norm_eps
    offset = float(config.model_type == "qwen3_5_text")  # Its norms store their weight less 1.
    norm = partial(Norm.of, dtype=dtype, eps=eps, offset=offset, is_wide=bool(offset))
    found: dict[str, Operation] = {"norm": norm(config.hidden_size)}
    heads = config.num_attention_heads, config.num_key_value_heads
    width = getattr(config, "head_dim", None) or config.hidden_size // heads[0]
    found["rotate"] = Rotary.of(heads, width, 2 * len(decoder.rotary_emb.inv_freq), dtype)
    for layer in decoder.layers:
        if hasattr(layer, "linear_attn"):
            found["gated_norm"] = GatedNorm.of(layer.linear_attn.head_v_dim, dtype, eps)
        elif hasattr(layer.self_attn, "q_norm"):
            found["head_norm"] = norm(width)
        if not hasattr(layer.mlp, "experts"):
            found["swiglu"] = SwiGlu.of(config.intermediate_size, dtype)
    return found


def bind(decoder: Any, plan: KernelPlan, dtype: torch.dtype) -> None:
    """Gives the block the kernels that `plan` has for its `operations`."""
    found = operations(decoder, dtype)
    parts: dict[str, Any] = dict.fromkeys(["head_norm", "gated_norm", "swiglu"])
    parts |= {name: plan.bound(operation) for name, operation in found.items()}
    kernels = block.Kernels(**parts, is_swiglu_fused=plan.uses(SwiGlu))
    for module in (decoder, *decoder.layers):
        module.block_kernels = kernels


def _forward(decoder: Any, *args: Any, **kwargs: Any) -> Any:
    rows = layout.current.get()
    if rows is None or not is_in_use(decoder):
        return type(decoder).forward(decoder, *args, **kwargs)
    return _pass(decoder, rows, *args, **kwargs)


def _pass(
    decoder: Any,
    rows: layout.Layout,
    input_ids: torch.Tensor | None = None,
    *,
    position_ids: torch.Tensor | None = None,
    inputs_embeds: torch.Tensor | None = None,
    **_: Any,
) -> Any:
    from transformers.modeling_outputs import MoeModelOutputWithPast

    x = decoder.embed_tokens(input_ids) if inputs_embeds is None else inputs_embeds
    if position_ids is None:
        position_ids = torch.arange(x.shape[1], device=x.device)[None]
    if position_ids.dim() == 3:  # With images, those in time, height and width come last.
        position_ids = position_ids[-3:]
    angles = decoder.rotary_emb(x, position_ids)
    for layer in decoder.layers:
        x = layer(x, angles=angles, layout=rows)
    x = decoder.block_kernels.norm(decoder.norm.weight, x)
    return MoeModelOutputWithPast(last_hidden_state=x)  # It has the fields of all these families.


@cache
def _with_block(kind: Any) -> type:
    """Transformers wraps the `forward` of each subclass in activation checkpointing."""

    def forward(layer: Any, *args: Any, **kwargs: Any) -> Any:
        compute = block.forward if "layout" in kwargs else kind.forward
        return compute(layer, *args, **kwargs)

    return type(kind.__name__, (kind,), {"forward": forward, "__module__": kind.__module__})
