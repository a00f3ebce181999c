# SPDX-License-Identifier: Apache-2.0
"""Makes a user's file importable as a submodule of this one.

The file's own name may be that of another module. Here the name spells out the path, so that any
process can import it, such as the spawned worker of a pool that unpickles one of its functions.
"""

import os
import re
import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path

__path__: list[str] = []


def name_of(path: Path) -> str:
    escaped = re.sub(rb"[^A-Za-z0-9]", lambda match: b"_%02x" % match[0][0], bytes(path))
    return f"{__name__}.{escaped.decode()}"


def prefer(directory: Path) -> None:
    """Modules are looked for in `directory` first."""
    if sys.path[:1] != [str(directory)]:
        sys.path[:] = [str(directory), *(one for one in sys.path if one != str(directory))]


class _Finder:
    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        package, _, escaped = name.rpartition(".")
        if package != __name__:
            return None
        raw = re.sub(rb"_([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), escaped.encode())
        file = Path(os.fsdecode(raw))
        if not file.is_absolute():
            raise ImportError("a file that is named by its path cannot have relative imports")
        prefer(file.parent)
        return spec_from_file_location(name, file)


sys.meta_path.append(_Finder())
