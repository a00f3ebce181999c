# SPDX-License-Identifier: Apache-2.0
"""The names that every store accepts."""

import re

from yeto.errors import YetoError

_KEY = re.compile(r"\w[\w.=+-]{0,199}", re.ASCII)


def checked(key: str) -> str:
    """Returns the key. Raises YetoError (E_DATA) unless it is a plain file name."""
    if not _KEY.fullmatch(key):
        raise YetoError("E_DATA", f"{key[:200]!r} is not a valid name for an object in a store")
    return key
