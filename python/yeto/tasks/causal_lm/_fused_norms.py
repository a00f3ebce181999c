# SPDX-License-Identifier: Apache-2.0
"""Norm kernels that need a comparison of their own, beside that of the whole model with Liger."""

from copy import copy
from functools import partial
from importlib.util import find_spec
from types import MethodType
from typing import Any

import torch

from yeto.backends.torch.cuda import linear_attention_problem
from yeto.learner.fast_paths import FastPath, is_on
from yeto.tasks.causal_lm import kernel_check
from yeto.tasks.causal_lm.kernel_check import Sample

# Liger has other kernels for at least so many rows of at most this width, as in a norm of heads.
_MANY_ROWS = 32768
_NARROW = 256


def install(model: Any, dtype: torch.dtype, device: torch.device) -> None:
    """For a model that has Liger's layers, and computes in `dtype`."""
    has_fla = find_spec("fla") and not linear_attention_problem(device)
    has_fla = has_fla and is_on(FastPath.LINEAR_ATTENTION)
    for norm in model.modules():
        is_gated = type(norm).__name__.endswith("RMSNormGated")
        if is_gated and getattr(norm, "activation", None) == "silu" and has_fla:
            _fuse_gate(norm, dtype, device)
        elif hasattr(norm, "row_mode") and getattr(norm, "weight", None) is not None:
            _check_many_rows(norm, dtype, device)


def _fuse_gate(norm: Any, dtype: torch.dtype, device: torch.device) -> None:
    width = len(norm.weight)
    # This call also tunes the kernel for all passes of up to twice as many rows.
    rows = Sample((_MANY_ROWS, width), dtype)
    fast, plain = (partial(_call, forward, norm) for forward in (_gated_norm, type(norm).forward))
    name = "the gated norm of flash-linear-attention"
    if kernel_check.verified(name, fast, plain, [Sample((width,), dtype), rows, rows], device):
        norm.forward = MethodType(_gated_norm, norm)


def _gated_norm(norm: Any, states: torch.Tensor, gate: torch.Tensor) -> torch.Tensor:
    from fla.modules.norm.fused_norm_gate import rms_norm_gated

    return rms_norm_gated(states, gate, norm.weight, None, eps=norm.variance_epsilon)


def _check_many_rows(norm: Any, dtype: torch.dtype, device: torch.device) -> None:
    width = len(norm.weight)
    if width > _NARROW:
        return
    samples = [Sample((width,), dtype), Sample((_MANY_ROWS + 5, width), dtype)]
    fast = partial(_call, norm.forward.__func__, norm)
    plain = partial(_call, type(norm).forward, norm)
    if not kernel_check.verified("Liger's norm for many rows", fast, plain, samples, device):
        norm.row_mode = True


def _call(forward: Any, norm: Any, weight: torch.Tensor, *inputs: torch.Tensor) -> torch.Tensor:
    """`forward` of the norm with another weight. Its own may be sharded."""
    other = copy(norm)
    other._parameters = {"weight": weight}
    return forward(other, *inputs)
