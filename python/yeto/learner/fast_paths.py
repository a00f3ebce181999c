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


class FastPath(Enum):
    COMPILE = "torch-compile"
    CUDNN_ATTENTION = "cudnn-attention"
    DECODER_BLOCK = "decoder-block"
    EXPERTS = "experts"
    FLASH_ATTENTION = "flash-attention"
    LIGER = "liger"
    LINEAR_ATTENTION = "linear-attention"
    LORA = "lora"
    SHARED_PREFIXES = "shared-prefixes"


_owners: dict[str, FastPath] = {}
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


def claim(path: FastPath, *modules: str) -> None:
    """A crash inside these modules or packages is put down to `path`."""
    _owners.update(dict.fromkeys(modules, path))


def path_of(module: str) -> FastPath | None:
    """The path that has claimed a Python module, if that path is on."""
    path = _owners.get(module) or _owners.get(module.partition(".")[0])
    return path if path and is_on(path) else None
