# SPDX-License-Identifier: Apache-2.0
"""Reads parts of a Hugging Face checkpoint. Mapping its files instead would count every page that
was touched towards the process's memory."""

import math
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, StoredTensor, read_header
from yeto.learner.parameters import Slice

EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
_DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
_CHUNK_BYTES = 1 << 20
_FUSED_EXPERTS = re.compile(r"(.*\.experts)\.(gate_up|down)_proj")


class StoredPart(NamedTuple):
    """`tensor[within]` holds these rows of the stored tensor `name`, whose shape is `shape`."""

    name: str
    shape: tuple[int, ...]
    rows: range
    within: tuple[Any, ...]


def stored_parts(name: str, own: Slice) -> Iterator[StoredPart]:
    """What some rows of a Transformers parameter consist of. Transformers stacks the experts of a
    layer into one parameter, and the files have a matrix for each."""
    match = _FUSED_EXPERTS.fullmatch(name)
    if match is None:
        yield StoredPart(name, own.shape, range(own.first, own.first + own.rows), ())
        return
    kinds = match[2].split("_")
    rows = own.shape[1] // len(kinds)
    for expert in range(own.rows):
        for at, kind in enumerate(kinds):
            stored = f"{match[1]}.{own.first + expert}.{kind}_proj.weight"
            index = expert, slice(at * rows, (at + 1) * rows)
            yield StoredPart(stored, (rows, own.shape[2]), range(rows), index)


class Checkpoint:
    def __init__(self, base: BaseFolder, tied: bool) -> None:
        """With `tied`, head and embedding are one tensor, of which the files may have either."""
        self._folder = base.path
        self._entries: dict[str, StoredTensor] = {}
        for name in base.weight_files:
            self._entries |= read_header(base.path / name)
        if tied:
            self._tie()
        self.shapes = {name: entry.shape for name, entry in self._entries.items()}

    def _tie(self) -> None:
        stored = [self._entries[name] for name in (EMBEDDING, HEAD) if name in self._entries]
        if len(stored) == 2 and not self._head_equals_embedding():
            # Transformers would keep them apart, whatever the configuration says.
            what = "config.json ties the head to the embedding, but their stored weights differ"
            raise YetoError("E_MODEL", what, str(self._folder), "set tie_word_embeddings to false")
        if stored:
            self._entries[EMBEDDING] = self._entries[HEAD] = stored[0]

    def _head_equals_embedding(self) -> bool:
        embedding, head = self._entries[EMBEDDING], self._entries[HEAD]
        if embedding.shape != head.shape or not {embedding.dtype, head.dtype} <= _DTYPES.keys():
            return False
        (rows, width), host = head.shape, torch.device("cpu")
        step = max(1, _CHUNK_BYTES // width)
        parts = (Slice(head.shape, at, min(step, rows - at)) for at in range(0, rows, step))
        return all(
            torch.equal(*(self.read(name, part, host, torch.float32) for name in (EMBEDDING, HEAD)))
            for part in parts
        )

    def check(self, state: Mapping[str, torch.Tensor]) -> None:
        """Raises YetoError (E_MODEL) unless the files have all of a model's `state_dict`."""
        for name, tensor in state.items():
            for part in stored_parts(name, Slice(tuple(tensor.shape), 0, len(tensor))):
                entry, hint = self._entries.get(part.name), "check that the files match config.json"
                if entry is None:
                    problem = "is missing"
                elif entry.dtype not in _DTYPES:
                    problem = f"is stored as {entry.dtype}"
                    hint = "convert the checkpoint to bf16; quantized weights cannot be trained"
                elif entry.shape != part.shape:
                    problem = f"has the shape {list(entry.shape)}, not {list(part.shape)}"
                else:
                    continue
                what = f"the weight {part.name} {problem}"
                raise YetoError("E_MODEL", what, str(self._folder), hint)

    def read(self, name: str, own: Slice, device: torch.device, dtype: torch.dtype) -> torch.Tensor:
        """Some rows of a Transformers parameter."""
        tensor = torch.empty((own.rows, *own.shape[1:]), device=device, dtype=dtype)
        for part in stored_parts(name, own):
            self.read_into(tensor[part.within], part.name, part.rows.start)
        return tensor

    def read_into(
        self, target: torch.Tensor, name: str, first: int, columns: tuple[slice, ...] = ()
    ) -> None:
        """Fills `target` with the rows of a stored tensor from `first` on, or with `columns` of
        these."""
        entry = self._entries[name]
        dtype, width = _DTYPES[entry.dtype], entry.shape[1:]
        row_bytes = math.prod(width) * dtype.itemsize
        with entry.path.open("rb") as file:
            file.seek(entry.offset + first * row_bytes)
            for rows in target.split(max(1, _CHUNK_BYTES // row_bytes)):
                raw = torch.empty(len(rows) * row_bytes, dtype=torch.uint8)
                if file.readinto(raw.numpy().data) != len(raw):
                    raise YetoError("E_MODEL", "the weight file ends early", str(entry.path))
                rows.copy_(raw.view(dtype).view(len(rows), *width)[:, *columns])
