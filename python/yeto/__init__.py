# SPDX-License-Identifier: Apache-2.0
"""Yeto: post-training on islands that exchange weights through an asynchronous syncer.

Importing this package pulls in no framework; the rooms below it do so when they are used.
"""

import os
from pkgutil import extend_path

# A source tree takes the native module from the installed package.
__path__ = extend_path(__path__, __name__)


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
