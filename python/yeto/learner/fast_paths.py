# SPDX-License-Identifier: Apache-2.0
"""Which of the PyTorch backend's fast paths this process may use.

--fast-paths off turns off all of them. After crashes, the controller names some in the environment
(src/yeto/fleet/run/recovery.h). Each path asks `is_on` before it runs anything, even its check.
"""

import os
from enum import Enum

from yeto.learner.log import log
from yeto.learner.options import Options

ALL = "all"
FAILED_VARIABLE = "YETO_FAILED_FAST_PATHS"
_TASK = "yeto.tasks.causal_lm."


class FastPath(Enum):
    COMPILE = "torch-compile"
    CUDNN_ATTENTION = "cudnn-attention"
    EXPERTS = "experts"
    FLASH_ATTENTION = "flash-attention"
    LIGER = "liger"
    LINEAR_ATTENTION = "linear-attention"
    LORA = "lora"
    SHARED_PREFIXES = "shared-prefixes"


# How the names of each path's modules begin.
_MODULES = {
    FastPath.COMPILE: ("yeto.backends.torch._compile",),
    FastPath.CUDNN_ATTENTION: (_TASK + "_cudnn_attention",),
    FastPath.EXPERTS: (_TASK + "_expert_", _TASK + "_megatron_experts"),
    FastPath.FLASH_ATTENTION: (_TASK + "_flash_", "flash_attn"),
    FastPath.LIGER: (_TASK + "liger", _TASK + "_fused_", "liger_kernel"),
    FastPath.LINEAR_ATTENTION: (_TASK + "linear_attention", "fla.", "causal_conv1d", "mamba_ssm"),
    FastPath.LORA: ("yeto.backends.torch._lora_",),
    FastPath.SHARED_PREFIXES: (_TASK + "prefixes",),
}

_off: frozenset[FastPath] = frozenset()


def select(options: Options) -> None:
    """Call it before a model is loaded."""
    global _off
    failed = os.environ.get(FAILED_VARIABLE, "").split(",")
    is_plain = options.fast_paths == "off" or ALL in failed
    _off = frozenset(path for path in FastPath if is_plain or path.value in failed)
    if options.fast_paths == "off":
        log.info("fast paths are off")
    elif _off:
        log.warning(f"after repeated crashes, these fast paths are off: {', '.join(names_off())}")


def is_on(path: FastPath) -> bool:
    return path not in _off


def names_off() -> list[str]:
    return sorted(path.value for path in _off)


def kernels_key(options: Options) -> str:
    """Keeps measurements of memory and speed apart by their kernels. The planner has it too."""
    if len(_off) == len(FastPath):
        return "plain"
    return "-no-".join([options.kernel_backend, *names_off()])


def path_of(module: str) -> FastPath | None:
    """The path that a Python module belongs to, if that path is on."""
    owners = (path for path, names in _MODULES.items() if module.startswith(names))
    return next(filter(is_on, owners), None)
