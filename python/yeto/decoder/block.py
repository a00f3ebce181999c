# SPDX-License-Identifier: Apache-2.0
"""What a layer of Llama, Qwen2, Qwen3, Qwen3 MoE and Qwen3.5 computes in a training pass.

Transformers' modules only hold the parameters, which so keep their names. Hidden states are
[batch, length, width].
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.nn import functional

from yeto.backends.torch._lora_products import Recomputed
from yeto.backends.torch._tiled_mlp import in_tiles
from yeto.decoder import linear_attention
from yeto.decoder.attention import attend_rows
from yeto.decoder.layout import Layout
from yeto.decoder.linear import from_source, joined
from yeto.kernels.attention import Kernel
from yeto.learner.fast_paths import FastPath, claim

Angles = tuple[torch.Tensor, torch.Tensor]  # The cosines and sines, [batch, length, rotated width].

claim(FastPath.DECODER_BLOCK, __name__)


@dataclass
class Kernels:
    """What lies between the products, as the plan has chosen it. None if the model lacks it."""

    norm: Callable[..., torch.Tensor]
    rotate: Callable[..., Any]
    head_norm: Any
    gated_norm: Any
    swiglu: Any
    is_swiglu_fused: bool


def forward(layer: Any, x: torch.Tensor, angles: Angles, layout: Layout) -> torch.Tensor:
    """The residual is added here and not in the next layer's norm, since a recomputed layer would
    otherwise keep two inputs."""
    kernels: Kernels = layer.block_kernels
    normed = kernels.norm(layer.input_layernorm.weight, x)
    if hasattr(layer, "linear_attn"):
        x = x + _delta_net(layer.linear_attn, normed, layout, kernels)
    else:
        x = x + _attention(layer.self_attn, normed, angles, layout, kernels)
    normed = kernels.norm(layer.post_attention_layernorm.weight, x)
    if hasattr(layer.mlp, "experts"):
        return x + layer.mlp(normed)
    return x + in_tiles(layer.mlp, partial(_mlp, layer.mlp, kernels), normed)


def _attention(
    mixer: Any, x: torch.Tensor, angles: Angles, layout: Layout, kernels: Kernels
) -> torch.Tensor:
    width = mixer.head_dim
    query, key, value = joined(x, mixer.q_proj, mixer.k_proj, mixer.v_proj)
    query = query.unflatten(2, (mixer.config.num_attention_heads, -1))
    key, value = key.unflatten(2, (-1, width)), value.unflatten(2, (-1, width))
    gate = None
    if query.shape[3] > width:  # Qwen3.5 has a gate for the output beside each query.
        query, gate = query.chunk(2, dim=3)
    if kernels.head_norm:
        query = kernels.head_norm(mixer.q_norm.weight, query)
        key = kernels.head_norm(mixer.k_norm.weight, key)
    query, key = kernels.rotate(query.transpose(1, 2), key.transpose(1, 2), *angles)
    kernel = Kernel(mixer.scaling, mixer.attention_dropout if mixer.training else 0.0, None, None)
    window = getattr(mixer, "sliding_window", None)
    out = attend_rows(mixer, kernel, (query, key, value.transpose(1, 2)), layout, window)
    if gate is not None:
        out = out * gate.sigmoid()
    return mixer.o_proj(out.flatten(2))


def _delta_net(mixer: Any, x: torch.Tensor, layout: Layout, kernels: Kernels) -> torch.Tensor:
    """Gated DeltaNet (Yang and others, 2025)."""
    qkv, gate, b, a = joined(
        x, mixer.in_proj_qkv, mixer.in_proj_z, mixer.in_proj_b, mixer.in_proj_a
    )
    qkv = linear_attention.convolve(mixer, layout, qkv.transpose(1, 2)).transpose(1, 2)
    query, key, value = qkv.split([mixer.key_dim, mixer.key_dim, mixer.value_dim], dim=2)
    out = linear_attention.scan(
        mixer,
        layout,
        query.unflatten(2, (-1, mixer.head_k_dim)),
        key.unflatten(2, (-1, mixer.head_k_dim)),
        value.unflatten(2, (-1, mixer.head_v_dim)),
        g=-mixer.A_log.float().exp() * functional.softplus(a.float() + mixer.dt_bias),
        beta=b.sigmoid(),
    )
    heads = (-1, mixer.head_v_dim)
    out = kernels.gated_norm(mixer.norm.weight, out.reshape(heads), gate.reshape(heads))
    return mixer.out_proj(out.view(gate.shape))


def _mlp(mlp: Any, kernels: Kernels, x: torch.Tensor) -> torch.Tensor:
    gate, up = joined(x, mlp.gate_proj, mlp.up_proj)
    if kernels.is_swiglu_fused:  # Its output is a sixth of what the layer would keep.
        return from_source(mlp.down_proj, Recomputed(kernels.swiglu, (gate, up)))
    return mlp.down_proj(kernels.swiglu(gate, up))
