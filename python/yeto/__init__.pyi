# SPDX-License-Identifier: Apache-2.0
from yeto.api import Run, YetoError, launch, merge, shape
from yeto.api import eval as eval

__all__ = ["Run", "YetoError", "home", "launch", "merge", "shape", "version"]

def home() -> str: ...
def version(package: str = "yeto") -> str | None: ...
