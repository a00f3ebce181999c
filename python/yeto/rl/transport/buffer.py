# SPDX-License-Identifier: Apache-2.0
"""The durable sample buffer. The decisions are made in C++ (src/yeto/rl/buffer); this module
carries out their requests on a store. docs/formats/rl_buffer.md describes the protocol.

Only `poll` and `close` use the store. A poll never retries or sleeps: the first store error ends it
and is shown in the status. All methods may be called from any thread, also during a poll."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto._core import rl_buffer as native
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.process.full_disk import waiting_for_space
from yeto.rl.ports import Store
from yeto.rl.samples import Episode, Group, Sample, VersionSpan
from yeto.rl.stores.folder import FolderStore

Clock = Callable[[], float]
_FATES = ("trained", "filtered", "stale", "duplicate", "failed", "invalid")


@dataclass(frozen=True)
class BufferSettings:
    groups_per_round: int
    max_policy_age: int
    retry_stale: bool  # False: a round does not wait for slow prompts, and stale ones are skipped.
    replace_without_variance: bool
    min_rewarded_episodes: int
    rounds: int | None  # Of the whole run. Nothing is generated beyond them.
    seat: int = 0
    seats: int = 1
    keep_segments: bool = False
    episodes_per_group: int = 1
    filter_metric: str = ""  # The component that must vary, instead of the reward.


@dataclass(frozen=True)
class WorkerStatus:
    name: str
    alive: bool
    version: int | None  # Of the policy that it serves.
    waiting_for: str  # Completes "waits for …"; empty while it generates.
    note: str


@dataclass(frozen=True)
class BufferStatus:
    ledger: Mapping[str, int]  # Groups: the six fates and "waiting" add up to "received".
    ready_groups: int
    failed_share: float | None  # Of the last 64 to 512 episodes.
    last_error: str  # An episode's.
    filtered_in_a_row: int  # Groups.
    filtered_reward: float | None  # Their mean reward.
    store_error: str  # Empty if the last poll succeeded.
    workers: Sequence[WorkerStatus]
    episodes: Mapping[str, int] = field(default_factory=dict)  # By outcome.
    refusals: Mapping[str, int] = field(default_factory=dict)  # Agents' requests, by cause.


@dataclass(frozen=True)
class Orders:
    release_key: str | None  # The release to serve. After a rollback it is an older one.
    fenced: bool  # A newer process has this worker's name, and this one gets no more prompts.
    waiting_for: str


class BufferReader:
    """The trainer's end. `state` is what `state()` gave at the cut that the trainer starts from."""

    def __init__(
        self,
        store: Store,
        settings: BufferSettings,
        state: bytes | None,
        clock: Clock = time.monotonic,
    ) -> None:
        with _translated():
            self._native = native.Reader.open(settings, timeout_seconds(store), state)
        self._native.list_every(store.list_seconds)
        self._url = store.url
        folders = {name: store.child(name) for name in ("segments", "kept", "damaged")}
        self._driver = _Driver(self._native, folders | {"": store}, clock)

    def announce(self, release_key: str, version: int) -> None:
        """Names the policy that workers are to serve. They are told by the next poll."""
        with _translated():
            self._native.announce(release_key, version)

    def poll(self) -> None:
        """Reads new groups and hands out prompts. E_FENCED if a newer trainer has taken over."""
        self._driver.poll()
        if self._native.fenced():
            what = "a newer trainer process has taken over the sample buffer"
            raise YetoError("E_FENCED", what, self._url)

    def take(self) -> list[Group] | None:
        """The next round in ascending position, which now counts as trained. A group may include
        episodes without a reward."""
        return [_group(fields) for fields in self._native.take()[0]] or None

    @contextmanager
    def taking(self) -> Iterator[tuple[list[Group], list[Group]]]:
        """The trained and the rejected groups of the next round; none if it is incomplete. No
        position is handed out meanwhile, so the caller can choose the next ones."""
        with self._driver.lock:
            trained, rejected = self._native.take()
            yield list(map(_group, trained)), list(map(_group, rejected))

    def set_rounds(self, rounds: int, position: int | None) -> None:
        """Between rounds. With a `position`, the next round begins there, and all are drawn."""
        with self._driver.lock:
            self._native.set_rounds(rounds, position)

    def next_position(self) -> int:
        return self._native.next_position()

    def set_undrawn(self, positions: set[int]) -> None:
        self._native.set_undrawn(positions)

    def state(self) -> bytes:
        """For a cut. The policy that is saved with it must have trained every round taken."""
        return self._native.state()

    def cut_is_durable(self, state: bytes) -> None:
        """Lets later polls remove the segments that this state no longer needs."""
        with _translated():
            self._native.cut_is_durable(state)

    def close(self) -> None:
        """Polls until the segments under durable cuts are removed, or the store fails."""
        while True:
            before = self._native.segments_to_remove()
            self.poll()
            if self._native.segments_to_remove() in (0, before):
                return

    def has_busy_worker(self) -> bool:
        return self._native.has_busy_worker()

    def status(self) -> BufferStatus:
        fields = self._native.status()
        workers = [WorkerStatus(*worker) for worker in fields[7]]
        return BufferStatus(_ledger(fields[0]), *fields[1:7], workers, *fields[8:])


class BufferWriter:
    """A rollout worker's end. `name` and `spool` stay the same when the worker is restarted.

    It must be polled also while weights are loaded, or the trainer takes it for dead."""

    def __init__(
        self, store: Store, name: str, spool: Path, spool_limit: int, clock: Clock = time.monotonic
    ) -> None:
        with _translated():
            self._native = native.Writer.open(name, spool_limit, timeout_seconds(store))
        self._native.list_every(store.list_seconds)
        self._spool = FolderStore(spool)
        for key in self._spool.keys():  # noqa: SIM118
            self._native.spooled(key, (spool / key).stat().st_size)
        folders = {"": store, "segments": store.child("segments"), "spool": self._spool}
        self._driver = _Driver(self._native, folders, clock)

    def poll(self, serving_key: str | None, note: str = "", busy: bool = False) -> Orders:
        """Uploads spooled groups, reads the trainer's orders and writes the heartbeat."""
        self._native.report(serving_key, note)
        self._native.set_busy(busy)
        self._driver.poll()
        return Orders(self._native.release_key(), self._native.fenced(), self._native.waiting_for())

    def claim(self, most: int) -> list[int]:
        """Positions to start now with the policy that the last poll named as served. Each must be
        finished, if only with failed episodes. `most` also tells the trainer the free capacity."""
        return self._native.claim(max(most, 0))

    def finish(self, group: Group) -> None:
        """The group is on disk when this returns, and the next poll uploads it."""
        with _translated():
            content = native.encode_group(group)
        key = self._native.spool_key(group.position)
        waiting_for_space(lambda: self._spool.put(key, content))
        self._native.spooled(key, len(content))

    def has_spooled_groups(self) -> bool:
        return self._native.has_spooled_groups()

    def leave(self) -> None:
        """Uploads the spool, and then gives the unfinished positions back to the trainer."""
        while self._native.has_spooled_groups():
            self._driver.poll()
            if self._native.store_error():
                return
        self._native.leave()
        self._driver.poll()


def read_segments(store: Store, newest_first: bool = False) -> Iterator[tuple[str, Group]]:
    """Every stored group with its segment's key. A damaged segment is named in a warning."""
    live, kept = store.child("segments"), store.child("kept")
    live_keys = set(live.keys())
    keys = sorted(live_keys.union(kept.keys()))
    if newest_first:  # By the worker's incarnation, and then by sequence number.
        keys.sort(key=lambda key: key.split(".")[-4:-2], reverse=True)
    for key in keys:
        # A running trainer may move a segment to the second folder, or delete it.
        for folder in (live, kept) if key in live_keys else (kept,):
            try:
                with _translated():
                    groups = native.decode_segment(folder.get(key, native.OBJECT_BYTES_MAX), key)
            except YetoError as error:
                if error.code == "E_NOT_FOUND":
                    continue
                if error.code not in ("E_DAMAGED", "E_DATA"):
                    raise
                log.warning("%s (%s)", error.what, error.where)
            else:
                yield from ((key, _group(fields)) for fields in groups)
            break


def read_counts(store: Store) -> tuple[Mapping[str, int], Mapping[str, int] | None]:
    """Groups by fate, and episodes by outcome if the ledger has them, as the newest trainer last
    wrote them. E_NOT_FOUND if none has started."""
    keys = store.keys()
    newest = max((key for key in keys if key.startswith("control.")), default=None)
    if newest is None:
        hint = "the ledger is written once the trainer has started"
        raise YetoError("E_NOT_FOUND", "the sample buffer has no ledger", store.url, hint)
    with _translated():
        groups, episodes = native.decode_ledger(store.get(newest, native.OBJECT_BYTES_MAX), newest)
    return _ledger(groups), episodes


class _Driver:
    def __init__(self, core: native.Poller, folders: Mapping[str, Store], clock: Clock) -> None:
        self._native = core
        self._folders = folders
        self._clock = clock
        self.lock = threading.Lock()

    def poll(self) -> None:
        with self.lock:
            self._native.begin_poll(self._clock())
            while request := self._native.next(self._clock()):
                try:
                    self._native.complete(*self._carry_out(*request))
                except YetoError as error:
                    self._native.fail(error.code, error.what, error.where)
        for line in self._native.take_warnings():
            log.warning("%s", line)

    def _carry_out(
        self, kind: str, folder: str, key: str, content: bytes
    ) -> tuple[list[str], bytes]:
        store = self._folders[folder]
        if kind == "list":
            return store.keys(), b""
        if kind == "get":
            return [], store.get(key, native.OBJECT_BYTES_MAX)
        if kind == "put":
            store.put(key, content)
        else:
            store.delete(key)
        return [], b""


def timeout_seconds(store: Store) -> float:
    """How long a worker may be silent. A store that is polled rarely also writes slowly."""
    return 30 + 60 * store.poll_seconds


def _ledger(counts: Mapping[str, int]) -> dict[str, int]:
    return {name: counts[name] for name in (*_FATES, "waiting", "received")}


def _group(fields: tuple[Any, ...]) -> Group:
    position, episodes, lost_attempts = fields
    return Group(
        position,
        [
            Episode([_sample(*sample) for sample in samples], *rest, refusals=refusals)
            for samples, *rest, refusals in episodes
        ],
        lost_attempts,
    )


def _sample(
    ids: Any, mask: Any, logprobs: Any, spans: Sequence[tuple[int, int, int]], teacher: Any
) -> Sample:
    versions = [VersionSpan(*span) for span in spans]
    return Sample(ids, mask != 0, logprobs, versions, teacher if len(teacher) else None)


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except native.Error as error:
        raise YetoError(error.code, error.what, error.where, error.hint) from None
