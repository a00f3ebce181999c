# SPDX-License-Identifier: Apache-2.0
"""The rows of an RL run's data, which of them are held out, and the order of the others. None of
this depends on the model."""

import os
import sys
import tempfile
import weakref
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from yeto._core import data
from yeto.errors import YetoError
from yeto.learner.dataset import Dataset
from yeto.learner.options import Options


class Split(NamedTuple):
    train: NDArray[np.intp]  # In reading order.
    evaluated: NDArray[np.intp]
    notes: list[tuple[int, str]]  # How many rows are not trained, and why.


class PromptRows:
    """The rows as the data engine reads them, for which it needs no model. Raises YetoError."""

    def __init__(self, options: Options) -> None:
        self._options = options
        os.environ.setdefault("YETO_PYTHON", sys.executable)  # It reads Parquet and CSV files.
        self._file = tempfile.TemporaryFile()
        weakref.finalize(self, self._file.close)
        try:
            # Otherwise a row is skipped if another column seems to hold a part of its task.
            takes_any_column = options.is_multi_turn or options.is_diffusion
            self.table = data.read_prompts(options.recipe, self._file.fileno(), takes_any_column)
            weights = [one["weight"] for one in self.table["sources"] if one["weight"]]
            self.mixing = data.Mixing(weights) if weights else None
        except data.DataError as error:
            raise YetoError(error.code, error.what, error.where, error.hint) from None
        for source in self.table["sources"]:
            if source["format"] != "auto":
                what = "format= does not apply to prompts"
                raise YetoError("E_CONFLICT", what, source["source"], "remove this option")
        self.ends = np.cumsum([source["rows"] for source in self.table["sources"]])
        self.has_images = bool(self.table["image_rows"])

    def read(self, row: int) -> bytes:
        begin, end = self.table["offsets"][row : row + 2].tolist()
        return os.pread(self._file.fileno(), end - begin, begin)

    def split(self) -> Split:
        """As in SFT, a row's content decides its side, and the smallest keys are held out."""
        recipe, table = self._options.recipe, self.table
        # An environment may make different tasks of one prompt, by the other columns.
        keys = table["row_keys" if self._options.is_multi_turn else "prompt_keys"]
        count = sum(source["rows"] for source in table["sources"] if not source["held_out"])
        rows = np.arange(count)
        if (dedup := recipe.get("dedup", "off")) != "off":
            rows = np.sort(np.unique(table[f"{dedup}_keys"][:count], return_index=True)[1])
        start = count if "val_data" in recipe else 0
        held, first = np.unique(keys[start:], return_index=True)
        if "val_data" not in recipe:
            below = int((held < float(recipe.get("val_fraction", 0)) * 2.0**64).sum())
            held = held[: max(below, int(recipe.get("val_rows", 0)))]
        if not len(held) and float(recipe.get("val_fraction", 0)):
            what = f"--val-fraction {recipe['val_fraction']} holds out none of the {count} rows"
            raise YetoError("E_DATA", what, hint="raise it, or use --val-rows N")
        train = rows[~np.isin(keys[rows], held)]
        evaluated = start + first[: min(len(held), self._options.eval_rows)]
        notes = [
            (len(keys) - count or len(rows) - len(train), f"held out ({len(evaluated)} evaluated)"),
            (start and len(rows) - len(train), "not trained because --val-data has them too"),
            (count - len(rows), "duplicates dropped"),
        ]
        return Split(train, evaluated, notes)

    def manifest_sources(self, prompt_formats: list[str]) -> list[dict[str, Any]]:
        """The manifest's `data` list, given the --prompt-format of each source."""
        sources = zip(self.table["sources"], prompt_formats, strict=True)
        found = [one | {"format": "prompts", "prompt_format": form} for one, form in sources]
        return Dataset(None, {"sources": found}, {"recipe": {"sources": found}}).sources()


class PromptOrder:
    """Shuffles the `train` rows anew in each epoch, with the weights and repeats of their sources.
    The same flags give the same row at each position on every island."""

    def __init__(self, rows: PromptRows, train: NDArray[np.intp], seed: int) -> None:
        self._mixing, self._seed = rows.mixing, seed
        parts = np.split(train, np.searchsorted(train, rows.ends))
        sources = zip(parts, rows.table["sources"], strict=False)
        self._sources = [(own, one["repeat"]) for own, one in sources if not one["held_out"]]

    def __len__(self) -> int:
        """The positions of one epoch."""
        return sum(len(rows) * repeat for rows, repeat in self._sources)

    def refuse_if_empty(self, removed: str, hint: str) -> None:
        """`removed` says where the rows went."""
        if not len(self) or (self._mixing and not all(len(rows) for rows, _ in self._sources)):
            what = f"no prompt is left to train on{' in one of the sources' * bool(len(self))}"
            raise YetoError("E_DATA", what, removed, hint)

    def row_at(self, position: int, redraw: int = 0) -> int:
        """Each `redraw` gives another order, for a position whose row cannot be used."""
        seed = (self._seed + (redraw << 32)) % 2**64
        if self._mixing:
            source, before = self._mixing.draw(position)
            rows = self._sources[source][0]
            return int(rows[data.shuffled(len(rows), before, seed, source)])
        visit = data.shuffled(len(self), position, seed)
        for rows, repeat in self._sources:
            if visit < len(rows) * repeat:
                break
            visit -= len(rows) * repeat
        return int(rows[visit % len(rows)])
