# SPDX-License-Identifier: Apache-2.0
from yeto.api import (
    ComparedRun,
    Comparison,
    Run,
    YetoError,
    compare,
    generate,
    launch,
    merge,
    shape,
)
from yeto.api import eval as eval

__all__ = [
    "ComparedRun",
    "Comparison",
    "Run",
    "YetoError",
    "compare",
    "generate",
    "home",
    "launch",
    "merge",
    "shape",
    "version",
]

def home() -> str: ...
def version(package: str = "yeto") -> str | None: ...
