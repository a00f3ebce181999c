# SPDX-License-Identifier: Apache-2.0
"""Folders KEY.ydc beside the token caches, which `yeto data ls` and `gc` know too."""

import hashlib
import json
import os
import sys
import time
import uuid
import weakref
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from yeto import home
from yeto._file_lock import acquire
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options

# Part of every key. It changes when an entry of the same inputs would have other content.
SCHEMA = "yeto.diffusion-cache/1"
_LOG_EVERY_S = 10


def key_of(*values: Any) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


def seed_of(*values: Any) -> int:
    return int(key_of(*values)[:15], 16)


class CacheFolder:
    """Files that are whole or absent. `yeto data gc` spares the folder while this object lives."""

    def __init__(self, options: Options, label: str, *key: Any) -> None:
        root = Path(options.recipe.get("cache_dir") or Path(home()) / "cache")
        self.path = root / f"{key_of(SCHEMA, *key)}.ydc"
        self.put("label", label.encode(errors="replace"))
        with suppress(OSError):  # Another user may own it.
            self.path.chmod(0o700)
        weakref.finalize(self, acquire(self.path, shared=True).release)

    def put(self, name: str, content: bytes) -> Path:
        unfinished = self.path / f".{uuid.uuid4().hex}"
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            unfinished.write_bytes(content)
            return unfinished.replace(self.path / name)
        except OSError as error:
            if os.path.exists(unfinished):
                unfinished.unlink()
            hint = "free disk space with yeto data gc, or choose another --cache-dir"
            what = f"the cache cannot be written: {error.strerror}"
            raise YetoError("E_IO", what, str(self.path), hint) from error


def with_progress[T](
    items: Iterable[T], total: int, label: str, quiet: bool = False
) -> Iterator[T]:
    """A progress bar on a terminal. Elsewhere it is logged now and then, unless `quiet`."""
    from tqdm import tqdm

    if sys.stderr.isatty() or quiet:
        yield from tqdm(items, label, total, leave=False, disable=None)
        return
    begin = shown = time.monotonic()
    for done, item in enumerate(items, 1):
        yield item
        if (now := time.monotonic()) - shown > _LOG_EVERY_S or done == total:
            log.info(tqdm.format_meter(done, total, now - begin, prefix=label, ascii=True))
            shown = now
