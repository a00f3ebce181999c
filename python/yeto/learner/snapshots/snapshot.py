# SPDX-License-Identifier: Apache-2.0
"""Snapshots of an island: folders that are there whole or not at all, written beside training.

`take` copies the tensors into staging buffers and returns; a thread writes, syncs and renames. A
folder is complete if its MANIFEST.json, written last, names every file with its size and SHA-256.
Tensors are NumPy arrays or a backend's own: this file uses only what both have in common.
Format page: docs/formats/snapshot.md.
"""

import hashlib
import json
import os
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from yeto.bridge.folder import sync_folder as sync_folder
from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.base import weight_shapes
from yeto.learner.log import log
from yeto.learner.model.tensor_file import pack_header
from yeto.learner.parameters import Slice
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.snapshot_nodes import receive_file, send_file
from yeto.learner.snapshots.staging import Staging, library_of
from yeto.text.tokenizer import file_digest

SCHEMA = "yeto.snapshot/1"
MANIFEST = "MANIFEST.json"
DESCRIPTION_IN_CUT = "description.bin"  # In RL: the files of the result, without the weights.
_NAME = re.compile(r"step-(\d+)")
# One of each for all ranks, or one for each rank, which then has rows of its own; the last one only
# in that case.
_TRAINED = re.compile(r"(params|optimizer|exchange)-(\d+)\.safetensors")
# What an optimizer or the exchange keeps for each value of a tensor, in the tensor's shape.
_BY_VALUE = frozenset(
    {"exp_avg", "exp_avg_sq", "momentum_buffer", "anchor", "reference", "residual"}
)
_PIECE = 4 << 20
# The names safetensors has for element types.
_TYPES = {
    "float32": "F32",
    "float64": "F64",
    "bfloat16": "BF16",
    "float16": "F16",
    "int64": "I64",
    "int32": "I32",
    "uint8": "U8",
}


class Uploader(Protocol):
    """Copies finished snapshots elsewhere; see snapshot_store.py."""

    current: Path | None  # the one that is being copied, which must not be deleted

    def offer(self, path: Path) -> None: ...


@dataclass
class State:
    """An island between two steps. Tensors by file and name; `facts` becomes state.json."""

    step: int
    tokens: int
    tensors: dict[str, dict[str, Any]]
    facts: dict[str, Any]
    blobs: dict[str, Any] = field(default_factory=dict)  # bytes, or what gives them


@dataclass(frozen=True)
class Found:
    """The newest complete snapshot, and what is wrong with newer ones."""

    path: Path
    manifest: dict[str, Any]
    skipped: list[str]

    def load(
        self,
        slices: Mapping[str, Slice] | None = None,
        ranks: Ranks | None = None,
        framework: str = "pt",
    ) -> State:
        """Reads it into tensors of the type that safetensors calls `framework`. Its digests were
        compared when it was found.

        What is trained is in `params-0` and `optimizer-0` afterwards: all of it, or the rows that
        `slices` names for this one of `ranks`, from whichever rank's files have them.
        """
        tensors: dict[str, dict[str, Any]] = {}
        blobs: dict[str, bytes] = {}
        facts: dict[str, Any] = {}
        trained: dict[str, dict[int, Path]] = {}
        for name in self.manifest["files"]:
            if match := _TRAINED.fullmatch(name):
                trained.setdefault(match[1], {})[int(match[2])] = self.path / name
            elif name == "state.json":
                facts = json.loads((self.path / name).read_text(encoding="utf-8"))
            elif name.endswith(".safetensors") or name.startswith("rng-"):
                tensors[name] = read_tensors(self.path / name, framework)
            else:
                blobs[name] = (self.path / name).read_bytes()
        same_rows = slices and ranks and _has_rows(trained.get("params", {}), slices, ranks)
        for kind, by_rank in trained.items():
            files = [by_rank[rank] for rank in sorted(by_rank)]
            if kind == "exchange" and not slices:
                continue  # nobody here could use it
            if len(files) == 1 and not slices:
                found = read_tensors(files[0], framework)
            elif same_rows and ranks:
                found = read_tensors(files[ranks.rank], framework)
            else:
                found = _read_rows(files, slices or {}, framework)
            tensors[f"{kind}-0.safetensors"] = found
        manifest = self.manifest
        return State(manifest["step"], manifest["tokens"], tensors, facts, blobs)


def read_tensors(file: Path, framework: str) -> dict[str, Any]:
    """NumPy has no bfloat16, so it gets such tensors as float32."""
    from safetensors import deserialize, safe_open

    with safe_open(file, framework=framework) as handle:
        names, wide = handle.keys(), {}
        if framework == "np" and any(handle.get_slice(n).get_dtype() == "BF16" for n in names):
            for name, entry in deserialize(file.read_bytes()):
                if entry["dtype"] == "BF16":
                    bits = np.frombuffer(entry["data"], "<u2").astype(np.uint32) << 16
                    wide[name] = bits.view(np.float32).reshape(entry["shape"])
        return {name: wide[name] if name in wide else handle.get_tensor(name) for name in names}


def _has_rows(files: Mapping[int, Path], slices: Mapping[str, Slice], ranks: Ranks) -> bool:
    """Whether this rank's file of parameters has exactly its rows. Another parallel layout deals
    them out differently to equally many ranks."""
    if len(files) != ranks.size:
        return False
    *before, own = (weight_shapes(files[rank]) for rank in range(ranks.rank + 1))
    return all(
        (sum(shapes[name][0] for shapes in before), own[name][0]) == (part.first, part.rows)
        for name, part in slices.items()
        if name in own
    )


def _read_rows(
    files: Sequence[Path], slices: Mapping[str, Slice], framework: str
) -> dict[str, Any]:
    """The named rows of all tensors, or all rows. The rows in a file follow those of the one before
    it."""
    from safetensors import safe_open

    handles: list[Any] = [safe_open(file, framework=framework) for file in files]
    found: dict[str, Any] = {}
    for name in handles[0].keys():
        parts = [handle.get_slice(name) for handle in handles]
        counts = [part.get_shape()[:1] for part in parts]
        owner, _, kind = name.rpartition("/")
        if not counts[0]:  # a count of steps, the same on all ranks
            found[name] = handles[0].get_tensor(name)
            continue
        if owner and kind not in _BY_VALUE:
            raise YetoError(
                "E_CONFLICT",
                f"the optimizer state {kind} cannot be resharded for another number of ranks",
                str(files[0].parent),
                f"resume with {len(files)} ranks, as before",
            )
        wanted = slices.get(owner or name)
        rows = sum(count for (count,) in counts)
        begin, end = (wanted.first, wanted.first + wanted.rows) if wanted else (0, rows)
        pieces, at = [], 0
        for part, (count,) in zip(parts, counts, strict=True):
            pieces.append(part[max(0, min(begin - at, count)) : max(0, min(end - at, count))])
            at += count
        found[name] = library_of(pieces[0]).concatenate(pieces)
    return found


def folders(root: Path) -> list[tuple[int, Path]]:
    """Snapshot folders by number, newest first. Anything else there is nobody's business."""
    found = []
    for path in root.iterdir() if root.is_dir() else ():
        match = _NAME.fullmatch(path.name)
        if match and path.is_dir():
            found.append((int(match[1]), path))
    return sorted(found, reverse=True)


def newest(root: Path) -> tuple[Found | None, list[str]]:
    """The newest complete snapshot in `root`, and why newer ones were passed over."""
    skipped: list[str] = []
    for _, path in folders(root):
        try:
            return Found(path, check(path), skipped), skipped
        except YetoError as error:
            skipped.append(f"{path.name}: {error.what}")
    return None, skipped


def check(path: Path) -> dict[str, Any]:
    """The manifest of a complete snapshot. Raises YetoError (E_DAMAGED) if it is not one."""
    try:
        manifest = parse_json((path / MANIFEST).read_text(encoding="utf-8"))
        files = manifest["files"].items()
        if manifest["schema"] != SCHEMA:
            raise ValueError(f"its schema is {manifest['schema']}")
        for name, entry in files:
            if "/" in name or (path / name).stat().st_size != entry["bytes"]:
                raise ValueError(f"{name} is truncated")
            if file_digest(path / name)[1] != entry["sha256"]:
                raise ValueError(f"{name} does not match its checksum")
    except FileNotFoundError as error:
        what = f"{Path(str(error.filename)).name} is missing"
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        what = str(error)
    else:
        return dict(manifest)
    raise YetoError("E_DAMAGED", what, str(path), "use an older snapshot")


class Writer:
    """Writes snapshots into `root`, one at a time. For the trainer's thread.

    `all_write`: each of `ranks` has files of its own, and all call the same methods; else the first
    has all there is.
    """

    def __init__(
        self,
        root: Path,
        keep: int,
        recipe: Mapping[str, Any],
        ranks: Ranks | None = None,
        all_write: bool = False,
        staging: Staging | None = None,
    ) -> None:
        self._root = root
        self._keep = keep
        self._recipe = dict(recipe)
        self._ranks = ranks.size if ranks else 1
        self._writers = ranks.apart() if ranks and all_write else Ranks()
        self._staging = staging or Staging()
        self._thread: threading.Thread | None = None
        self._failure: OSError | None = None
        self.flags: dict[str, Any] = {}  # for a run that begins from a snapshot to compare
        self.copies: Uploader | None = None
        self.newest: Path | None = None  # the newest that is durable
        self.seconds = 0.0  # how long the last one took to write

    @property
    def busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def take(self, state: State) -> None:
        """Copies the state and has it written; waits if an earlier one is still being written."""
        self.wait()
        staged = {name: self._staging.copy(name, group) for name, group in state.tensors.items()}
        copied = State(state.step, state.tokens, staged, state.facts, state.blobs)
        # A thread that waits for other ranks must not keep a process that has failed.
        alone = self._writers.size == 1
        self._thread = threading.Thread(
            target=self._run, args=(copied,), name="snapshot", daemon=not alone
        )
        self._thread.start()

    def wait(self) -> bool:
        """Until the last one is durable. False if it could not be written; training goes on."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        failure, self._failure = self._failure, None
        if failure is not None:
            what = failure.strerror or str(failure)
            log.warning(f"cannot write a snapshot to {self._root}: {what}")
        return failure is None

    def _run(self, state: State) -> None:
        begun = time.monotonic()
        self._staging.wait()
        try:
            self.newest = self._write(state)
            if self._writers.rank == 0:
                if self.copies is not None:
                    self.copies.offer(self.newest)
                self._prune()
        except OSError as error:
            self._failure = error
        self.seconds = time.monotonic() - begun

    def _write(self, state: State) -> Path:
        """The first rank opens the folder and closes it, all write into it in between."""
        final = self._root / f"step-{state.step:09d}"
        folder = self._root / f"{final.name}.tmp-{self._writers.share(os.getpid())}"
        first = self._writers.rank == 0

        def begin() -> None:
            if first:
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir(parents=True)

        def end() -> None:
            if first:
                self._publish(folder, final, state, files)

        files: dict[str, Any] = {}
        try:
            self._on_all(begin)
            for written in self._on_all(lambda: self._write_or_send(folder, state)):
                files |= written
            self._on_all(end)
        finally:
            if first:
                shutil.rmtree(folder, ignore_errors=True)
        return final

    def _write_or_send(self, folder: Path, state: State) -> dict[str, Any]:
        """Ranks on other nodes do not see the folder, so the first rank writes their files."""
        ranks = self._writers
        remote = ranks.gather(list(state.tensors) if ranks.rank and not folder.is_dir() else [])
        if remote[ranks.rank]:
            for tensors in state.tensors.values():
                send_file(ranks, 0, _safetensors(tensors))
            return {}
        senders = enumerate(remote if ranks.rank == 0 else ())
        arriving = {name: receive_file(ranks, rank) for rank, names in senders for name in names}
        try:
            files = {name: _write_file(folder / name, parts) for name, parts in arriving.items()}
        finally:
            for _ in chain(*arriving.values()):  # A full disk must not leave the senders waiting.
                pass
        return _write_files(folder, state, ranks.rank == 0) | files

    def _on_all(self, work: Callable[[], Any]) -> list[Any]:
        """What `work` gives on each rank. Where one cannot write, none has."""
        try:
            outcome = work()
        except OSError as error:
            outcome = error
        outcomes = self._writers.gather(outcome)
        for found in outcomes:
            if isinstance(found, OSError):
                raise found
        return outcomes

    def _publish(self, folder: Path, final: Path, state: State, files: dict[str, Any]) -> None:
        manifest = {
            "schema": SCHEMA,
            "kind": "full",
            "step": state.step,
            "tokens": state.tokens,
            "ranks": self._ranks,
            "recipe": self._recipe,
            "flags": self.flags,
            "files": files,
        }
        if "joined_at" in state.facts:
            manifest["joined_at"] = state.facts["joined_at"]
            manifest["weights_first"] = True
        sync_folder(folder)
        _write_file(folder / MANIFEST, [json.dumps(manifest, indent=1).encode()])
        sync_folder(folder)
        shutil.rmtree(final, ignore_errors=True)
        folder.rename(final)
        sync_folder(self._root)

    def _prune(self) -> None:
        copied = self.copies.current if self.copies is not None else None
        for step, path in folders(self._root)[self._keep :]:
            if path != copied and path.name == f"step-{step:09d}":  # Not another program's.
                shutil.rmtree(path, ignore_errors=True)
        for path in self._root.glob("step-*.tmp-*"):
            shutil.rmtree(path, ignore_errors=True)


def _write_files(folder: Path, state: State, with_facts: bool) -> dict[str, Any]:
    """Writes what this rank has; size and digest of each file."""
    files = {}
    for name, tensors in state.tensors.items():
        files[name] = _write_file(folder / name, _safetensors(tensors))
    if with_facts:
        facts = json.dumps(state.facts, ensure_ascii=False).encode()
        for name, blob in {"state.json": facts, **state.blobs}.items():
            files[name] = _write_file(folder / name, [blob])
    return files


def _safetensors(tensors: Mapping[str, Any]) -> list[Any]:
    """The parts of a safetensors file of contiguous CPU tensors, without copying them."""
    header: dict[str, Any] = {}
    parts: list[Any] = []
    at = 0
    for name, tensor in sorted(tensors.items(), key=lambda item: (-item[1].itemsize, item[0])):
        size = tensor.nbytes
        shape = list(tensor.shape)
        header[name] = {
            "dtype": _TYPES[str(tensor.dtype).rpartition(".")[2]],
            "shape": shape,
            "data_offsets": [at, at + size],
        }
        parts.append(
            np.asarray(tensor.reshape(-1).view(library_of(tensor).uint8)).data if size else b""
        )
        at += size
    return [pack_header(header), *parts]


def _write_file(path: Path, parts: Iterable[Any]) -> dict[str, Any]:
    """Writes and syncs a file; its size and digest. Both work without the interpreter's lock."""
    digest, size = hashlib.sha256(), 0
    with open(path, "wb", buffering=0) as handle:
        for part in parts:
            view = memoryview(part)
            for begin in range(0, len(view), _PIECE):
                piece = view[begin : begin + _PIECE]
                digest.update(piece)
                while piece:
                    piece = piece[handle.write(piece) :]
            size += len(view)
        os.fsync(handle.fileno())
    return {"bytes": size, "sha256": digest.hexdigest()}
