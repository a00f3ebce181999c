# SPDX-License-Identifier: Apache-2.0
"""The `sitecustomize` of the lab's machines. It replaces the GPUs, and saves CPU time."""

import _imp
import atexit
import gc
import hashlib
import marshal
import os
import re
import sys
from importlib.machinery import SourceFileLoader

# All GPUs of a node become one process on the CPU.
if any(word.startswith(("--cards=", "--device=cuda")) for word in sys.argv):
    for old, new in ("--cards=.*", "0"), ("--ranks(-here)?=.*", "1"), ("--device=cuda", "cpu"):
        sys.argv[:] = [
            f"{word.partition('=')[0]}={new}" if re.fullmatch(old, word) else word
            for word in sys.argv
        ]

# Half of the time to import SkyPilot is garbage collection.
if "skypilot" in sys.prefix:
    gc.set_threshold(500_000)
    atexit.register(gc.freeze)

_compile = SourceFileLoader.source_to_code


def _compile_once(loader, source, path, **options):
    """The machines install the same packages, so they share the bytecode of equal sources."""
    if options or not isinstance(source, bytes):
        return _compile(loader, source, path, **options)
    stored = f"/run/compiled/{hashlib.sha256(source).hexdigest()}-{sys.flags.optimize}"
    if not os.path.exists(stored):
        with open(new := f"{stored}.{os.urandom(8).hex()}", "wb") as file:
            marshal.dump(_compile(loader, source, path), file)
        os.replace(new, stored)
    with open(stored, "rb") as file:
        code = marshal.loads(file.read())
    _imp._fix_co_filename(code, os.fspath(path))
    return code


SourceFileLoader.source_to_code = _compile_once
