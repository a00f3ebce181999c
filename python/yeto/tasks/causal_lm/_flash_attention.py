# SPDX-License-Identifier: Apache-2.0
"""Which FlashAttention computes packed rows.

PyTorch has a copy of version 2, and can put the packages of versions 3 and 4 in its place for the
whole process. The package of version 2 adds soft caps.
"""

from collections.abc import Callable
from functools import cache
from importlib import metadata
from typing import Any

import torch

from yeto.errors import first_line
from yeto.learner.log import log
from yeto.tasks.causal_lm import kernel_check

PACKAGE = "the package flash-attn"
_NEWER = {9: (3, 4), 10: (4,)}  # By the GPU's major compute capability, the fastest first.

wants_second = False  # --attention-backend flash-attn-2
_active = 0  # The newer version that is in the place of PyTorch's, if any.
_rejected: set[int] = set()


def use_newer(device: torch.device, is_right: Callable[[str], bool]) -> bool:
    """Gives PyTorch the first newer version that is installed and passes `is_right`, which gets its
    name. If there is none, PyTorch has its own again."""
    for version in () if wants_second else _installed_versions(device):
        name = f"FlashAttention-{version}"
        if version not in _rejected and _activate(version, name) and is_right(name):
            kernel_check.used.add(name)
            return True
        _rejected.add(version)
    _restore()
    return False


def is_newer_in_use() -> bool:
    return bool(_active)


@cache
def has_package(device: torch.device) -> bool:
    from transformers.utils import is_flash_attn_2_available

    return device.type == "cuda" and bool(is_flash_attn_2_available())


def with_package(*inputs: Any, scale: float, reach: tuple[int, int], softcap: float | None) -> Any:
    """`inputs` are queries, keys, values and their layout, and `reach` is the window."""
    from flash_attn import flash_attn_varlen_func

    return flash_attn_varlen_func(
        *inputs,
        softmax_scale=scale,
        causal=True,
        window_size=reach,
        softcap=softcap or 0.0,
        deterministic=torch.are_deterministic_algorithms_enabled(),
    )


@cache
def _installed_versions(device: torch.device) -> list[int]:
    major = torch.cuda.get_device_capability(device)[0] if device.type == "cuda" else 0
    names = {version: f"flash-attn-{version}" for version in _NEWER.get(major, ())}
    return [version for version, name in names.items() if any(metadata.distributions(name=name))]


def _activate(version: int, name: str) -> bool:
    global _active
    if _active != version:
        _restore()
        try:
            torch.nn.attention.activate_flash_attention_impl(f"FA{version}")
        except Exception as error:  # Extension modules raise all kinds.
            log.warning(f"{name} is not used: {type(error).__name__}: {first_line(error)}")
            return False
        _active = version
    return True


def _restore() -> None:
    global _active
    if _active:
        torch.nn.attention.restore_flash_attention_impl()
        _active = 0
