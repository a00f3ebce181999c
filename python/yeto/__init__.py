# SPDX-License-Identifier: Apache-2.0
"""Yeto: post-training on islands that exchange weights through an asynchronous syncer.

Importing this package pulls in no framework; the rooms below it do so when they are used.
"""

import os
from importlib import import_module
from pkgutil import extend_path

# A source tree takes the native module from the installed package.
__path__ = extend_path(__path__, __name__)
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
_PUBLIC = [*__all__, "eval"]  # `from yeto import *` must not hide Python's eval.


def __getattr__(name: str) -> object:
    """Loads the Python API at its first use. __init__.pyi declares it for editors."""
    if name not in _PUBLIC:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("yeto.api"), name)


def __dir__() -> list[str]:
    return list({*globals(), *_PUBLIC})


def home() -> str:
    """$YETO_HOME, else ~/.yeto, as an absolute path. It may not exist."""
    return os.path.abspath(os.environ.get("YETO_HOME") or os.path.expanduser("~/.yeto"))


def version(package: str = "yeto") -> str | None:
    """The installed version of a package, or None, as for Yeto when it runs from a source tree."""
    from importlib import metadata  # costs more than all the rest of an `import yeto`

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None
