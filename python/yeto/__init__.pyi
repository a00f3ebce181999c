# SPDX-License-Identifier: Apache-2.0
from yeto._api import Run, YetoError, launch, merge, shape
from yeto._api import eval as eval

__all__ = ["Run", "YetoError", "home", "launch", "merge", "shape", "version"]

def home() -> str: ...
def version(package: str = "yeto") -> str | None: ...
