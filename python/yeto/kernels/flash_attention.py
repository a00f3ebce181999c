# SPDX-License-Identifier: Apache-2.0
"""FlashAttention for all packed rows in one call.

PyTorch has a copy of version 2, and can put the packages of versions 3 and 4 in its place for the
whole process. The package of version 2 adds soft caps.
"""

from collections.abc import Callable
from functools import partial
from importlib import metadata

import torch
from torch.nn import functional

from yeto.kernels import flash_operator
from yeto.kernels.attention import Attention
from yeto.kernels.rows import Offsets
from yeto.learner.fast_paths import FastPath, claim

VARLEN = "PyTorch's variable-length FlashAttention"
PACKAGE = "the package flash-attn"
_OWN_VERSION = 2
_CAPABILITIES = {3: (9,), 4: (9, 10)}  # The major ones that each newer version runs on.
_WIDTH_MAX = 256

_active = _OWN_VERSION  # The version behind PyTorch's operator.

claim(FastPath.FLASH_ATTENTION, __name__, flash_operator.__name__)


def with_pytorch(
    operation: Attention, offsets: Offsets, *tensors: torch.Tensor, version: int
) -> torch.Tensor:
    _activate(version)
    return in_offsets(tensors, offsets, operation.scale, operation.window)


def in_offsets(
    tensors: tuple[torch.Tensor, ...], offsets: Offsets, scale: float, window: int | None
) -> torch.Tensor:
    """PyTorch's operator on the tensors of `Attention`. Compiled layers call this."""
    sinks = tensors[3] if tensors[3:] else None
    reach = _reach(offsets, window)
    attend = partial(flash_operator.attend, sinks=sinks, offsets=offsets, scale=scale, reach=reach)
    return _flat(attend, *tensors[:3])


def with_package(operation: Attention, offsets: Offsets, *tensors: torch.Tensor) -> torch.Tensor:
    from flash_attn import flash_attn_varlen_func

    def attend(*heads: torch.Tensor) -> torch.Tensor:
        return flash_attn_varlen_func(
            *heads,
            *offsets,
            softmax_scale=operation.scale,
            causal=True,
            window_size=(_reach(offsets, operation.window), 0),
            softcap=operation.softcap or 0.0,
            deterministic=torch.are_deterministic_algorithms_enabled(),
        )

    return _flat(attend, *tensors)


def pytorch_obstacle(operation: Attention, device: torch.device, version: int) -> str | None:
    if version != _OWN_VERSION and (obstacle := _version_obstacle(version, device)):
        return obstacle
    return "it takes no soft cap" if operation.softcap else _shape_obstacle(operation)


def package_obstacle(operation: Attention, _device: torch.device) -> str | None:
    if not any(metadata.distributions(name="flash-attn")):  # Version 4 has the same folder.
        return "it is not installed"
    return "it takes no sinks" if operation.has_sinks else _shape_obstacle(operation)


def is_newer_in_use() -> bool:
    return _active != _OWN_VERSION


def _version_obstacle(version: int, device: torch.device) -> str | None:
    if not any(metadata.distributions(name=f"flash-attn-{version}")):
        return "it is not installed"
    if torch.cuda.get_device_capability(device)[0] not in _CAPABILITIES[version]:
        return "it does not run on this GPU"
    return None


def _shape_obstacle(operation: Attention) -> str | None:
    if operation.dtype == torch.float32:
        return "it needs half precision"
    if operation.width % 8 or not operation.samples[2].shape[-1] <= operation.width <= _WIDTH_MAX:
        return f"it takes no heads of width {operation.width}"
    return None


def _reach(offsets: Offsets, window: int | None) -> int:
    return -1 if window is None or window >= offsets.longest_keys else window - 1


def _flat(
    attend: Callable[..., torch.Tensor], query: torch.Tensor, key: torch.Tensor, value: torch.Tensor
) -> torch.Tensor:
    """Calls `attend`, which takes and gives [tokens, heads, width]."""
    width = value.shape[-1]
    if width < query.shape[-1]:  # Latent attention has narrower values than keys.
        value = functional.pad(value, (0, query.shape[-1] - width))
    out = attend(*[t.transpose(1, 2).flatten(0, 1).contiguous() for t in (query, key, value)])
    return out[..., :width].unflatten(0, (query.shape[0], -1))


def _activate(version: int) -> None:
    global _active
    if _active not in (version, _OWN_VERSION):
        torch.nn.attention.restore_flash_attention_impl()
        _active = _OWN_VERSION
    if _active != version:
        torch.nn.attention.activate_flash_attention_impl(f"FA{version}")
        _active = version
