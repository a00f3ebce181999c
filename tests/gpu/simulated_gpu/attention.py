# SPDX-License-Identifier: Apache-2.0
"""Fused attention, which does not store its scores."""

from itertools import pairwise

import torch
from shared.host_device import aten

from simulated_gpu.counters import counts
from simulated_gpu.kernel_rules import check_attention_types
from simulated_gpu.operators import cpu_kernels


def _sdpa(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, **_):
    if torch.is_autocast_enabled("cuda"):
        query, key, value = (t.to(torch.get_autocast_dtype("cuda")) for t in (query, key, value))
    check_attention_types(query, key, value)
    if attn_mask is not None:
        counts.largest_mask = max(counts.largest_mask, attn_mask.shape[-2:].numel())
        if attn_mask.dtype == torch.bool:
            bias = torch.zeros_like(attn_mask, dtype=query.dtype)
            attn_mask = bias.masked_fill_(~attn_mask, -torch.inf)
    flash = aten._scaled_dot_product_flash_attention_for_cpu
    return flash(query, key, value, 0.0, is_causal, attn_mask=attn_mask, scale=scale)[0]


def _scores(query, key, ends, causal, scale=None, window_size_left=None, **_):
    """[heads, queries, keys]. As in FlashAttention, a row's last query belongs to its last key."""
    seen = torch.zeros(len(query), len(key), dtype=torch.bool)
    for queries, keys in zip(*(pairwise(one.tolist()) for one in ends), strict=True):
        row = seen[slice(*queries), slice(*keys)].fill_(True)
        if windowed := window_size_left not in (None, -1):
            row.triu_(row.shape[1] - row.shape[0] - window_size_left)
        if causal or windowed:
            row.tril_(row.shape[1] - row.shape[0])
    scale = scale or query.shape[-1] ** -0.5
    return (scale * torch.einsum("qhd,khd->hqk", query, key)).masked_fill(~seen, -torch.inf), scale


def _ungrouped(*tensors):
    return [t.float().repeat_interleave(tensors[0].shape[1] // t.shape[1], 1) for t in tensors]


def _varlen(query, key, value, ends_q, ends_k, _max_q, _max_k, _dropout, causal, _debug, **more):
    q, k, v = _ungrouped(query, key, value)
    scores, _ = _scores(q, k, (ends_q, ends_k), causal, **more)
    out = torch.einsum("hqk,khd->qhd", scores.softmax(2), v).to(query.dtype).contiguous()
    return out, scores.logsumexp(2), *(torch.zeros(2) for _ in range(3))


def _varlen_backward(grad, query, key, value, out, log_sum, *layout, **more):
    """Dao, 2023, algorithm 2."""
    grad, q, k, v = _ungrouped(grad, query, key, value)
    scores, scale = _scores(q, k, layout[:2], layout[5], **more)
    weights = (scores - log_sum[..., None]).exp()
    inner = torch.einsum("qhd,khd->hqk", grad, v) - (grad * out).sum(2).t()[..., None]
    inner *= scale * weights
    grouped = torch.einsum("hqk,qhd->khd", inner, q), torch.einsum("hqk,qhd->khd", weights, grad)
    grads = [torch.einsum("hqk,khd->qhd", inner, k)]
    grads += [one.unflatten(1, (key.shape[1], -1)).sum(2) for one in grouped]
    return tuple(one.to(query.dtype).contiguous() for one in grads)


def _cudnn_takes(call):
    """As the cuDNN of PyTorch 2.13. `_sdpa` stands for its kernel too."""
    is_half = call.query.dtype in (torch.bfloat16, torch.float16)
    return is_half and call.query.shape[-1] <= 128 and torch.backends.cuda.cudnn_sdp_enabled()


def install():
    torch.backends.cudnn.version = lambda: None  # `varlen_attn` asks, and a CUDA build raises.
    torch.backends.cuda.can_use_cudnn_attention = _cudnn_takes
    torch.nn.functional.scaled_dot_product_attention = _sdpa
    cpu_kernels.update(_flash_attention_forward=_varlen, _flash_attention_backward=_varlen_backward)
