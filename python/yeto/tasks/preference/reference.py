# SPDX-License-Identifier: Apache-2.0
"""The reference policy without a second model: its trained tensors and its log-probs are files.

An island scores a row when it first meets it, with the reference's tensors in the model for that
pass. So it can start at once, and never scores the rows that other islands train.
"""

import hashlib
import mmap
import os
import struct
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import torch

from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.process.full_disk import ignoring_full_disk
from yeto.learner.ranks import Ranks

_SUM = struct.Struct("<f")
_ALIGNMENT = 64
_UPLOAD_BYTES = 1 << 27  # Small tensors go to the device together, in copies of up to this size.


class ReferenceWeights:
    """The values of `adapter`, or else those that are in the model now, in a file without a name.
    `spare` are like the trained tensors and unused between steps; there may be none. All ranks
    construct it together. Raises YetoError (E_IO)."""

    def __init__(
        self,
        model: TrainableModel,
        adapter: Sequence[np.ndarray] | None,
        spare: Sequence[torch.Tensor],
        folder: Path,
        ranks: Ranks,
    ) -> None:
        self._tensors, self._spare = model.tensors, spare
        places: list[tuple[slice, torch.dtype]] = []
        digest = hashlib.sha256()
        # A machine's ranks that have the same tensors write the same bytes into one file.
        path = folder / f"weights-{ranks.rank if model.slices else 0}"
        with _writing(path), os.fdopen(_open(path), "r+b") as file:
            ranks.gather(None)
            path.unlink(missing_ok=True)
            for values in adapter or (one.detach().cpu().numpy() for one in model.tensors):
                stored, begin = model.compress(values), file.tell()
                places.append((slice(begin, begin + stored.nbytes), stored.dtype))
                file.write(_bytes_of(stored))
                file.seek(begin + stored.nbytes + -stored.nbytes % _ALIGNMENT)
                digest.update(_bytes_of(stored))
            file.truncate()
            # Every step of the first epoch uploads it all, straight from the page cache.
            self._mapped = torch.frombuffer(mmap.mmap(file.fileno(), 0), dtype=torch.uint8)
        self._places = places
        self.digests: list[str] = ranks.gather(digest.hexdigest())

    @contextmanager
    def in_model(self) -> Iterator[None]:
        """Meanwhile the policy waits where its gradients will be, so it takes no more memory."""
        tensors = [tensor.detach() for tensor in self._tensors]
        policy = list(self._spare or map(torch.empty_like, tensors))
        torch._foreach_copy_(policy, tensors)
        try:
            for indices in self._uploads():
                self._upload(indices, tensors)
            yield
        finally:
            torch._foreach_copy_(tensors, policy)

    def _uploads(self) -> Iterator[range]:
        first = 0
        for index, (place, _) in enumerate(self._places):
            if index > first and place.stop - self._places[first][0].start > _UPLOAD_BYTES:
                yield range(first, index)
                first = index
        yield range(first, len(self._places))

    def _upload(self, indices: range, tensors: Sequence[torch.Tensor]) -> None:
        begin = self._places[indices[0]][0].start
        end = self._places[indices[-1]][0].stop
        uploaded = self._mapped[begin:end].to(tensors[0].device, non_blocking=True)
        by_dtype = defaultdict(list)  # One kernel copies all tensors of a type.
        for index in indices:
            place, dtype = self._places[index]
            stored = uploaded[place.start - begin : place.stop - begin].view(dtype)
            by_dtype[dtype].append((tensors[index], stored.view_as(tensors[index])))
        for pairs in by_dtype.values():
            targets, sources = zip(*pairs, strict=True)
            torch._foreach_copy_(targets, sources)


class ReferenceSums:
    """A sparse file with one float32 per row, where 0 means unknown. An island's processes share
    it, and it outlives them. `key` holds all that the sums depend on. Raises YetoError (E_IO)."""

    def __init__(self, folder: Path, key: object) -> None:
        self._path = folder / f"{hashlib.sha256(repr(key).encode()).hexdigest()}.f32"
        with _writing(self._path):
            self._handle = _open(self._path)
        weakref.finalize(self, os.close, self._handle)

    def read(self, rows: Iterable[int]) -> dict[int, float]:
        """Those that are known."""
        stored = ((row, os.pread(self._handle, _SUM.size, row * _SUM.size)) for row in rows)
        sums = ((row, *_SUM.unpack(data)) for row, data in stored if len(data) == _SUM.size)
        return {row: value for row, value in sums if -np.inf < value < 0}

    def write(self, sums: Mapping[int, float]) -> None:
        with _writing(self._path), ignoring_full_disk():  # A missing sum is computed again.
            for row, value in sums.items():
                os.pwrite(self._handle, _SUM.pack(value), row * _SUM.size)


def _bytes_of(tensor: torch.Tensor) -> memoryview:
    return memoryview(tensor.view(-1).view(torch.uint8).numpy() if tensor.numel() else bytearray())


def _open(path: Path) -> int:
    path.parent.mkdir(parents=True, exist_ok=True)
    return os.open(path, os.O_RDWR | os.O_CREAT, 0o644)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what = f"the reference cannot be written: {error.strerror}"
        raise YetoError("E_IO", what, str(path), "free some space, or use a larger disk") from error
