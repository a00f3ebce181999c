# SPDX-License-Identifier: Apache-2.0
"""Which trainer a rollout island works for, with --rl-sync-mode async. A trainer rewrites one
object in its store while it needs samples. A rollout island serves its own trainer as long as that
object changes, and otherwise another trainer whose object does. No clocks are compared."""

import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from yeto.errors import YetoError
from yeto.rl.ports import Store
from yeto.rl.transport.buffer import timeout_seconds

_KEY = "demand.json"
_BYTES_MAX = 1 << 12
_BEATS_PER_TIMEOUT = 16


@contextmanager
def demanding_samples(store: Store) -> Iterator[None]:
    done = threading.Event()

    def beat() -> None:
        while not done.is_set():
            content = {"schema": "yeto.rl-demand/1", "beat": secrets.token_hex(8)}
            with suppress(YetoError):
                store.put(_KEY, json.dumps(content).encode())
            done.wait(timeout_seconds(store) / _BEATS_PER_TIMEOUT)

    threading.Thread(target=beat, name="demand", daemon=True).start()
    try:
        yield
    finally:
        done.set()


class Attachment:
    """`stores` are those of all trainers. `seat` spreads islands over the remaining trainers."""

    def __init__(
        self,
        stores: Sequence[Store],
        own: int,
        seat: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.trainer = self._own = own
        self._stores, self._seat, self._clock = stores, seat, clock
        self._timeout = timeout_seconds(stores[own])
        self.poll_seconds = self._timeout / _BEATS_PER_TIMEOUT
        self._seen: dict[int, bytes] = {}
        self._changed_at: dict[int, float] = {}
        self._started = clock()

    def poll(self) -> int:
        """Reads the stores, and returns the trainer to work for."""
        for trainer, store in enumerate(self._stores):
            with suppress(YetoError):
                content = store.get(_KEY, _BYTES_MAX)
                if self._seen.setdefault(trainer, content) != content:
                    self._seen[trainer], self._changed_at[trainer] = content, self._clock()
        now = self._clock()
        active = sorted(one for one, at in self._changed_at.items() if now - at < self._timeout / 2)
        if self._own in active:
            self.trainer = self._own
        elif active and now - self._changed_at.get(self.trainer, self._started) > self._timeout:
            self.trainer = active[self._seat % len(active)]
        return self.trainer
