# SPDX-License-Identifier: Apache-2.0
"""Passes what Triton and Inductor have compiled and tuned on to the island's next machine.

The node daemon puts both compilers' caches below $YETO_KERNEL_CACHE, and exchanges the files of
$YETO_KERNEL_ARCHIVES with the controller. Those are named `KEY-DIGEST.zip`, where KEY stands for
the GPU and the versions. A failure here only means that kernels are compiled again.
"""

import hashlib
import io
import json
import os
import platform
import sys
import threading
import time
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import metadata
from pathlib import Path, PurePosixPath

from yeto.errors import first_line
from yeto.learner.log import log
from yeto.node_install import first_gpu

ARCHIVE_BYTES_MAX = 4 << 20  # One message of the relay.
_FILE_BYTES_MAX = 64 << 20
_UNPACKED_BYTES_MAX = 2 << 30
_ENTRY_BYTES = 128  # More than a ZIP file needs for an entry, besides its name and its content.
_SCAN_SECONDS = 10.0
_SCAN_SHARE = 0.002  # Of the time, because a scan holds the interpreter's lock.
_GROUP = "__grp__"  # Triton's list of a kernel's files, with absolute paths.
# Intermediate code is large and not needed, and host code depends on the CPU and the C library.
_SKIPPED = (
    ".source", ".ttir", ".ttgir", ".llir", ".ptx", ".so", ".o", ".gch", ".pyc", ".lock", ".tmp",
)  # fmt: skip


@cache
def _machine_key() -> str:
    """Triton's own keys have only the architecture, but tuning is for one model of GPU."""
    gpu = first_gpu()
    parts = [gpu.name if gpu else "", platform.machine(), sys.implementation.cache_tag]
    for package in ("torch", "triton"):
        parts += [found.version for found in metadata.distributions(name=package)][:1]
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:16]


def _is_portable(name: str) -> bool:
    parts = name.split("/")
    is_plain = not any(part in ("", ".", "..") or part.startswith("tmp.") for part in parts)
    return is_plain and parts[0] in ("triton", "inductor") and not name.endswith(_SKIPPED)


def _write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{os.getpid()}.tmp")
    temporary.write_bytes(content)
    temporary.replace(path)


def _write_group(path: Path, content: bytes) -> None:
    """Triton fails on a group that lacks a file, and compiles again if there is no group."""
    names = [name for name in json.loads(content)["child_paths"] if not name.endswith(_SKIPPED)]
    files = {name: str(path.with_name(name)) for name in names}
    if all(map(os.path.isfile, files.values())):
        _write(path, json.dumps({"child_paths": files}).encode())


@contextmanager
def _only_warning(what: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # Damaged archives raise many kinds.
        log.warning(f"{what}: {first_line(error)}")


class KernelCache:
    def __init__(self, root: Path, archives: Path) -> None:
        self._root = root
        self._archives = archives
        self._known = self._names()  # What other runs have left stays on this machine.

    def restore(self) -> None:
        """Unpacks the archives of this kind of machine. Files that exist are kept."""
        groups: dict[Path, bytes] = {}
        bytes_left = _UNPACKED_BYTES_MAX
        for path in sorted(self._archives.glob("*.zip")):
            if not path.name.startswith(_machine_key()):
                continue
            with _only_warning(f"skipping the kernels in {path}"), zipfile.ZipFile(path) as archive:
                for entry in archive.infolist():
                    bytes_left -= entry.file_size
                    if entry.file_size > _FILE_BYTES_MAX or bytes_left < 0:
                        raise ValueError("it is too large")
                    if not _is_portable(entry.filename) or entry.filename in self._known:
                        continue
                    with archive.open(entry) as file:
                        content = file.read(entry.file_size)
                    target = self._root / entry.filename
                    if target.name.startswith(_GROUP):
                        groups[target] = content
                    else:
                        _write(target, content)
        for target, content in groups.items():
            with _only_warning(f"skipping the kernel {target}"):
                _write_group(target, content)
        self._take_new()

    def save(self) -> None:
        """Writes archives of the files that are new."""
        batch: dict[str, bytes] = {}
        batch_bytes = 0
        for name in self._take_new():
            try:
                with (self._root / name).open("rb") as file:
                    content = file.read(_FILE_BYTES_MAX + 1)
            except FileNotFoundError:  # A compiler's temporary file.
                continue
            size = len(zlib.compress(content)) + 2 * len(name.encode()) + _ENTRY_BYTES
            if size > ARCHIVE_BYTES_MAX or len(content) > _FILE_BYTES_MAX:
                continue
            if batch_bytes + size > ARCHIVE_BYTES_MAX:
                self._write_archive(batch)
                batch = {}
                batch_bytes = 0
            batch[name] = content
            batch_bytes += size
        if batch:
            self._write_archive(batch)

    def save_until(self, stop: threading.Event) -> None:
        pause = _SCAN_SECONDS
        with _only_warning("compiled kernels are not saved for a replacement machine"):
            while not stop.wait(pause):
                begun = time.thread_time()
                if self._names() <= self._known:
                    pause = max(_SCAN_SECONDS, (time.thread_time() - begun) / _SCAN_SHARE)
                else:
                    self.save()

    def _write_archive(self, files: dict[str, bytes]) -> None:
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
            for name, content in files.items():
                archive.writestr(name, content)
        digest = hashlib.sha256(buffer.getvalue()).hexdigest()[:16]
        _write(self._archives / f"{_machine_key()}-{digest}.zip", buffer.getvalue())

    def _take_new(self) -> list[str]:
        new = self._names() - self._known
        self._known |= new
        return sorted(new)

    def _names(self) -> set[str]:
        names: set[str] = set()
        for folder, _, files in os.walk(self._root):
            inside = PurePosixPath(folder).relative_to(self._root)
            names.update(filter(_is_portable, (f"{inside}/{file}" for file in files)))
        return names


@contextmanager
def shared_kernels() -> Iterator[None]:
    """Restores kernels, and saves new ones in the background. Only the first process that a node
    daemon starts on a machine does so."""
    root = os.environ.get("YETO_KERNEL_CACHE")
    archives = os.environ.pop("YETO_KERNEL_ARCHIVES", None)
    stop = threading.Event()
    if root and archives and os.environ.get("LOCAL_RANK", "0") == "0":
        kernels = KernelCache(Path(root), Path(archives).absolute())
        kernels.restore()
        threading.Thread(target=kernels.save_until, args=(stop,), daemon=True).start()
    try:
        yield
    finally:
        stop.set()
