# SPDX-License-Identifier: Apache-2.0
"""Remembers the start-up checks that a model has passed on this device and with this software.

A failed check runs again at each start, since its cause may have been a lack of memory.
"""

import hashlib
import json
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch

from yeto import home
from yeto.backends.torch.devices import choose_device, kind_of
from yeto.learner.base import BaseFolder
from yeto.learner.fast_paths import names_off
from yeto.learner.options import Options


class PassedChecks:
    """Without a `path`, nothing is remembered."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path

    @classmethod
    def of(cls, model: Any, options: Options, base: BaseFolder, sharded: bool) -> "PassedChecks":
        # The ranks of a sharded model must all make the same passes, and remote code may change.
        if sharded or base.code:
            return cls()
        device, dtype = choose_device(options)
        facts = (
            (model, base.config, _stamps(base.path / name for name in base.weight_files)),
            (options.attention_backend, options.loss_chunk, dtype, names_off()),
            (kind_of(device).properties(device), torch.backends.cpu.get_cpu_capability()),
            _software(),
        )
        key = hashlib.sha256(ascii(facts).encode()).hexdigest()
        return cls(Path(home(), "cache", "checks", f"{key}.json"))

    def passes(self, name: str, check: Callable[[], bool]) -> bool:
        """Calls `check`, unless it has passed before. `name` must say with which kernels."""
        known = self._read()
        if name in known:
            return True
        passed = check()
        if passed and self._path:
            with suppress(OSError):
                self._path.parent.mkdir(parents=True, exist_ok=True)
                self._path.write_text(json.dumps([*known, name]))
        return passed

    def _read(self) -> list[str]:
        """A half-written file counts as empty."""
        with suppress(OSError, TypeError, ValueError):
            if self._path:
                return list(json.loads(self._path.read_bytes()))
        return []


def _stamps(files: Iterable[Path]) -> list[tuple[str, int, int]]:
    return sorted((str(file), (stat := file.stat()).st_size, stat.st_mtime_ns) for file in files)


@cache
def _software() -> object:
    """The names and versions of all packages, and Yeto's files, which change without a version."""
    packages = {info.name for folder in sys.path for info in Path(folder).glob("*.dist-info")}
    sources = filter(Path.is_file, Path(__file__).parents[2].rglob("*.py"))
    return sorted(packages), _stamps(sources)
