# SPDX-License-Identifier: Apache-2.0
"""Bugs that only a GPU would show. Each function plants one in the process of a trace."""

from dataclasses import replace
from unittest.mock import patch

import torch
from simulated_gpu import gpu, triton_compiler

from yeto.backends.torch.distributed import Group
from yeto.backends.torch.mirrors import Mirrors
from yeto.kernels import flash_operator
from yeto.tasks.causal_lm.loss import TargetLoss

_KEYS, _OFFSETS = 1, 3  # Among the arguments of the operator.


def _change_attention_input(position, change):
    attend = flash_operator._forward

    def changed(*args, **kwargs):
        return attend(*args[:position], change(args[position]), *args[position + 1 :], **kwargs)

    flash_operator._forward = changed


def offsets_on_host():
    _change_attention_input(_OFFSETS, torch.Tensor.cpu)


def wait_in_each_layer():
    _change_attention_input(_OFFSETS, lambda offsets: offsets.clamp(max=int(offsets.max())))


def int64_offsets():
    _change_attention_input(_OFFSETS, torch.Tensor.long)


def float32_keys():
    _change_attention_input(_KEYS, torch.Tensor.float)


def only_rank_0_reduces():
    reduce = Group.sum_

    def sum_(ranks, values):
        if ranks.rank == 0 or not torch.as_tensor(values).is_cuda:
            reduce(ranks, values)

    Group.sum_ = sum_


def no_stream_wait():
    Mirrors.stage = patch.object(torch.cuda.Stream, "wait_event", lambda *_: None)(Mirrors.stage)


def leak_in_each_pass():
    compute, kept = TargetLoss.__call__, []

    def call(loss, batch):
        kept.append(batch.ids.float())
        return compute(loss, batch)

    TargetLoss.__call__ = call


def too_little_shared_memory():
    gpu.kind = replace(gpu.kind, shared_bytes=16 << 10)
    triton_compiler.install()
