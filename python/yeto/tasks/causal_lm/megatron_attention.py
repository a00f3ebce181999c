# SPDX-License-Identifier: Apache-2.0
"""Yeto's attention as the core attention of a Megatron-Core layer. Without Transformer Engine,
Megatron's own cannot keep packed rows apart."""

from collections.abc import Callable
from functools import cache
from typing import Any

import torch

from yeto.backends.megatron.rotary import row_ends
from yeto.backends.torch.devices import choose_device
from yeto.decoder.attention import attend_rows
from yeto.decoder.layout import Layout
from yeto.kernels.attention import Attention, Kernel, LongAttention
from yeto.kernels.plan import KernelPlan, choose
from yeto.learner.options import Options
from yeto.tasks.causal_lm import attention


class PackedAttention(torch.nn.Module):
    plan_for: Callable[[Attention], KernelPlan]

    def __init__(self, config: Any, softmax_scale: float | None = None, **_: Any) -> None:
        super().__init__()
        self._scale, self._dropout = softmax_scale, config.attention_dropout
        self._window = config.window_size[0] + 1 if config.window_size else None
        widths = [config.kv_channels] * 3
        if config.multi_latent_attention:
            widths = [config.qk_head_dim + config.qk_pos_emb_head_dim] * 2 + [config.v_head_dim]
        heads = config.num_attention_heads, config.num_query_groups, config.num_query_groups
        inputs = [
            torch.empty(1, count, 1, width, dtype=config.params_dtype, device="meta")
            for count, width in zip(heads, widths, strict=True)
        ]
        kernel = Kernel(softmax_scale or widths[0] ** -0.5, 0.0, None, None)
        type(self).plan_for(Attention.of(kernel, inputs, None)).attach(self)

    def forward(self, *inputs: Any, packed_seq_params: Any, **_: Any) -> torch.Tensor:
        """Query, key, value and result are [tokens, heads, width]."""
        query, key, value = (one.transpose(0, 1)[None] for one in inputs[:3])
        dropout = self._dropout if self.training else 0.0
        layout = Layout.of(row_ends(packed_seq_params), query.device)
        kernel = Kernel(self._scale or query.shape[-1] ** -0.5, dropout, None, None)
        return attend_rows(self, kernel, (query, key, value), layout, self._window).squeeze(0)


def attention_class(options: Options) -> type[PackedAttention]:
    """Its layers share the plan that is chosen when the first one is built."""
    attention.prepare_kernels()

    @cache
    def plan_for(operation: Attention) -> KernelPlan:
        device, _ = choose_device(options)
        operations = operation, LongAttention(**vars(operation))
        kernels = choose(operations, device, options.attention_backend)
        kernels.report(device)
        return kernels

    return type(PackedAttention.__name__, (PackedAttention,), {"plan_for": plan_for})
