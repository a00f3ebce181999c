# SPDX-License-Identifier: Apache-2.0
"""The steps of an island. Positions count the examples through all epochs, and step k trains those
from k times the batch size. So the trained positions are all that a resume needs."""

import hashlib
import json
from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import count as count_from
from itertools import islice, takewhile
from typing import Any

from yeto.errors import YetoError
from yeto.learner.batches import Leases, Order, Step
from yeto.learner.data.training import Training


class Ranges:
    """A set of integers, as ascending [begin, end) pairs."""

    def __init__(self, pairs: Iterable[Sequence[int]] = ()) -> None:
        self.pairs: list[tuple[int, int]] = []
        for begin, end in pairs:
            self.add(begin, end)

    def add(self, begin: int, end: int) -> None:
        insort(self.pairs, (begin, end))
        joined = self.pairs[:1]
        for pair in self.pairs[1:]:
            if pair[0] <= joined[-1][1]:
                joined[-1] = joined[-1][0], max(joined[-1][1], pair[1])
            else:
                joined.append(pair)
        self.pairs = joined

    def __len__(self) -> int:
        return sum(end - begin for begin, end in self.pairs)

    def missing(self) -> Iterator[int]:
        """The numbers from 0 on that are not in the set."""
        start = 0
        for begin, end in list(self.pairs):
            yield from range(start, begin)
            start = end
        yield from count_from(start)

    def by_epoch(self, epoch_size: int) -> list[tuple[int, int, int]]:
        """(epoch, first, count), as the syncer has them."""
        out = []
        for begin, end in self.pairs:
            while begin < end:
                epoch, first = divmod(begin, epoch_size)
                count = min(end - begin, epoch_size - first)
                out.append((epoch, first, count))
                begin += count
        return out


class Feed:
    """Without `leases`, island i of the `share` (i, n) takes every n-th position.

    `prepare` makes the arrays of the next step while this one is trained.
    The cursor moves only when a step is done, so reading ahead changes nothing.
    """

    def __init__(
        self,
        order: Order,
        training: Training,
        share: tuple[int, int],
        leases: Leases | None,
        prepare: Callable[[Any], object] | None = lambda sequence: sequence.ids,
    ) -> None:
        self._order = order
        self._training = training
        self._epoch_size = training.epoch.examples
        self._seat, self._seats = share
        self._leases = leases
        self._prepare = prepare
        self._pool = ThreadPoolExecutor(2, "loader") if prepare else None
        self._read_ahead: Step | None = None
        self._untold: list[tuple[int, int, int, int]] = []
        self.epoch = 0
        self._resume(Ranges())

    def next(self) -> Step | None:
        """This island's next optimizer step. The syncer may have more rows once all steps that were
        read are done, so only None ends the data."""
        step = self._read_ahead or self.take(self._training.at_once)
        if step is None or self._pool is None:
            return step
        self._read_ahead = self.take(self._training.at_once)
        return replace(step, following=self._read_ahead.bins if self._read_ahead else ())

    def take(self, count: int) -> Step | None:
        """The next `count` examples, or as many as there are."""
        positions = self._lease(count) if self._leases else self._own(count)
        if not positions:
            return None
        bins = self._order.sequences(self._order.at(positions))
        if self._pool and self._prepare:
            for one in bins:
                self._pool.submit(self._prepare, one)
        options = self._training.options
        whole = self._training.step_of(positions[0]) if options.exchanges_gradients else positions
        digest = hashlib.sha256(f"{options.seed} {positions[0]}".encode()).digest()
        seed = int.from_bytes(digest[:7], "little")
        return Step(bins, positions=positions, step_positions=whole, order=self._order, seed=seed)

    def places(self, step: Step) -> tuple[str, ...]:
        """FILE:ROW of all rows of a step."""
        return tuple(self._order.place(row) for one in step.bins for row in one.rows)

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def done(self, step: Step, *, skipped: bool) -> list[tuple[int, int, int, int]] | None:
        """Counts a step that was trained or skipped. With leases, a trained one returns its
        positions and those skipped before it, so that no other island gets them."""
        self.epoch = max(step.positions) // self._epoch_size
        if not self._leases:
            for position in step.positions:
                self._done.add(position // self._seats, position // self._seats + 1)
            return None
        ranges = Ranges((position, position + 1) for position in step.positions)
        self._untold += [(*rows, 1) for rows in ranges.by_epoch(self._epoch_size)]
        if skipped:
            return None
        told, self._untold = self._untold, []
        return told

    @property
    def examples_done(self) -> int:
        return len(self._done)

    def rows_done(self) -> list[tuple[int, int, int]]:
        """For an island that trains alone: (epoch, first, count) of what is trained."""
        return self._done.by_epoch(self._epoch_size)

    def cursor_after(self, rows: Iterable[Sequence[int]]) -> str:
        """The cursor that has `rows_done`, or the rows that a fleet has trained."""
        starts = ((epoch * self._epoch_size + first, count) for epoch, first, count in rows)
        return self._cursor(Ranges((start, start + count) for start, count in starts))

    def cursor(self) -> str:
        return self._cursor(self._done)

    def _cursor(self, done: Ranges) -> str:
        return json.dumps({"order": self._identity(), "done": done.pairs})

    def restore(self, cursor: str) -> None:
        saved = json.loads(cursor)
        if saved["order"] != self._identity():
            raise YetoError(
                "E_CONFLICT",
                "the snapshot was saved with different data or a different data order",
                hint="resume with the original data, --seq-len, seed, packing and number of "
                "islands",
            )
        self._resume(Ranges(saved["done"]))

    def _identity(self) -> list[int]:
        return [self._epoch_size, self._seat, self._seats]

    def _resume(self, done: Ranges) -> None:
        """`done` counts this island's own positions."""
        self._done = done
        total = self._training.total_examples
        own = (self._seat + index * self._seats for index in done.missing())
        self._pending = takewhile(lambda position: not total or position < total, own)

    def _own(self, count: int) -> list[int]:
        positions = list(islice(self._pending, 1))
        if positions and self._training.conventions:
            count = min(count, self._epoch_size - positions[0] % self._epoch_size)
        return positions + list(islice(self._pending, count - 1))

    def _lease(self, count: int) -> list[int]:
        assert self._leases is not None
        positions: list[int] = []
        while len(positions) < count:
            epoch, first, given, stride = self._leases(self._epoch_size, count - len(positions))
            if given == 0:
                break
            start = epoch * self._epoch_size + first
            positions += range(start, start + given * stride, stride)
        return positions
