# SPDX-License-Identifier: Apache-2.0
"""A lone island's state goes straight to the run's bucket, as one file for each of its parts.

The syncer gets only a reference to each file, and writes the manifest that makes it count. See
docs/formats/checkpoint.md, "Values in the bucket". Only rank 0 uses this module.
"""

import hashlib
import json
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module

import numpy as np

from yeto._core import Boundary as NativeBoundary
from yeto._reports import StoredState
from yeto.errors import YetoError
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.model.tensor_file import pack_header
from yeto.learner.process.outage import retrying_store

_VARIABLE = "YETO_STATE_BUCKET"
_TENSORS = ("params", "exp_avg", "exp_avg_sq")
_HEADER_BYTES_MAX = 100 << 20
_MANIFEST_BYTES_MAX = 256 << 20
_LONGEST_PAUSE_S = 30.0
_PATIENCE = "YETO_BUCKET_PATIENCE"  # Seconds; see fleet/run/bucket_places.cc.


def state_bucket() -> str | None:
    """The URL below which this island writes its state; None if the syncer gets the values."""
    return os.environ.get(_VARIABLE, "").rstrip("/") or None


@dataclass(frozen=True)
class _File:
    key: str
    size: int
    sha256: str

    @staticmethod
    def parse(reference: np.ndarray) -> "_File":
        key, size, sha256 = reference.tobytes().decode().split()
        return _File(key, int(size), sha256)

    def __str__(self) -> str:
        return f"{self.key} {self.size} {self.sha256}"


@dataclass
class _Upload:
    step: int
    values: np.ndarray  # [parts, values]
    is_cancelled: threading.Event = field(default_factory=threading.Event)
    begun: float = field(default_factory=time.monotonic)
    sent: int = 0  # The most bytes that are known to have arrived.
    is_over: bool = False


class _CancelledError(Exception):
    pass


class BucketState:
    """Has the calls by which the session moves a state. `check_stop` raises to end a download."""

    def __init__(
        self, url: str, session: NativeBoundary, count: int, check_stop: Callable[[], None]
    ) -> None:
        """`count`: the values in one part."""
        self._url, self._session, self._count, self._check_stop = url, session, count, check_stop
        self._store = import_module("yeto.bridge.store")
        self._values = np.empty((0, count), np.float32)
        self._lock = threading.Lock()  # Nothing of a cancelled upload passes it.
        self._upload: _Upload | None = None
        self._thread: threading.Thread | None = None
        self._downloaded: tuple[int, list[_File]] | None = None
        self.seconds: float | None = None  # What a whole state takes, at the last measured rate.
        self.error: str | None = None  # Of the last attempt.
        self._failing_since: float | None = None

    # Uploading.

    def send_state(
        self,
        step: int,
        tokens: int,
        rows: Sequence[tuple[int, int, int]],
        note: bytes,
        parts: int,
        fill: Callable[[np.ndarray], object],
        is_background: bool = False,
    ) -> None:
        """As the session's. `fill` is not called for a state that is there or on its way."""
        if self._upload is not None and self._upload.step == step:
            return
        self._cancel()
        if self._downloaded is not None and self._downloaded[0] == step:
            files = self._downloaded[1]
            self._session.send_state(step, tokens, rows, note, len(files), len, is_background)
            for part, file in enumerate(files):
                self._session.name_state_part(part, str(file))
            return
        if len(self._values) < parts:
            self._values = np.empty((parts, self._count), np.float32)
        values = self._values[:parts]
        self._session.send_state(
            step, tokens, rows, note, parts, lambda _: fill(values), is_background
        )
        self._upload = upload = _Upload(step, values)
        self._thread = threading.Thread(target=self._run, args=(upload,), name="state", daemon=True)
        self._thread.start()

    def upload_progress(self) -> tuple[float, float] | None:
        """The share that has arrived, and the seconds for a whole state. None unless an upload is
        under way, and a rate is known."""
        upload = self._upload
        if upload is None or upload.is_over or self.seconds is None:
            return None
        by_time = (time.monotonic() - upload.begun) / self.seconds
        in_flight = self._in_flight(upload.values[0].nbytes)
        least = upload.sent / upload.values.nbytes
        most = (upload.sent + in_flight) / upload.values.nbytes
        return min(max(by_time, least), most, 0.999), self.seconds

    def has_failed(self) -> bool:
        """Whether every upload has failed for some time. The attempts continue."""
        since = self._failing_since
        return since is not None and time.monotonic() - since >= float(os.environ[_PATIENCE])

    def is_uploading(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def close(self) -> None:
        """Ends an upload that is under way, so that the bucket keeps no parts of it."""
        self._cancel()
        if self._thread is not None:
            self._thread.join(1.0)

    def _cancel(self) -> None:
        with self._lock:
            if self._upload is not None:
                self._upload.is_cancelled.set()
            self._upload = None

    def _in_flight(self, size: int) -> int:
        return min(size, int((self._store.STREAMS + 1) * self._store.stream_part_bytes(size)))

    def _run(self, upload: _Upload) -> None:
        with suppress(_CancelledError, RuntimeError):  # The latter: the session has ended.
            for part in range(len(upload.values)):
                reference = self._write_until_done(upload, part)
                with self._lock:
                    if upload.is_cancelled.is_set():
                        return
                    self._session.name_state_part(part, reference)
                if not reference:
                    return
            took = time.monotonic() - upload.begun
            log.info(f"the state of step {upload.step} is in {self._url}, after {took:.1f} s")
        upload.is_over = True

    def _write_until_done(self, upload: _Upload, part: int) -> str:
        """The file's reference. It is empty for values that must not be kept; the syncer refuses
        that, and ends this process."""
        pause = 1.0
        while not upload.is_cancelled.is_set():
            begun = time.monotonic()
            not_finite = threading.Event()
            try:
                file = self._write(upload, part, not_finite)
            except Exception as error:  # Whatever an SDK does, training continues.
                if not_finite.is_set():
                    log.warning(f"the state of step {upload.step} has NaN or infinite values")
                    return ""
                if not upload.is_cancelled.is_set():
                    self.error = error.what if isinstance(error, YetoError) else repr(error)
                    self._failing_since = self._failing_since or time.monotonic()
                    log.warning(f"cannot write the checkpoint to {self._url}: {self.error}")
                    upload.is_cancelled.wait(pause)
                    pause = min(2 * pause, _LONGEST_PAUSE_S)
                continue
            self.error, self.seconds = None, len(self._values) * (time.monotonic() - begun)
            self._failing_since = None
            upload.sent = (part + 1) * upload.values[0].nbytes
            report_progress()
            return str(file)
        raise _CancelledError

    def _write(self, upload: _Upload, part: int, not_finite: threading.Event) -> _File:
        values = upload.values[part]
        key = f"state-{upload.step:020d}-{secrets.token_hex(8)}.{_TENSORS[part]}.safetensors"
        head = _safetensors_head(_TENSORS[part], values)
        size, digest = len(head) + values.nbytes, hashlib.sha256(head)
        count = self._store.stream_part_bytes(size) // values.itemsize

        def pieces() -> Iterator[bytes]:
            yield head
            for first in range(0, len(values), count):
                with self._lock:  # After a cancellation, the memory is the next state's.
                    if upload.is_cancelled.is_set():
                        raise _CancelledError
                    piece = values[first : first + count].copy()
                if not np.isfinite(piece).all():
                    not_finite.set()
                    raise _CancelledError
                digest.update(piece.data)
                arrived = first * values.itemsize - self._in_flight(size)
                if arrived > 0 and part * values.nbytes + arrived > upload.sent:
                    upload.sent = part * values.nbytes + arrived
                    report_progress()
                yield piece.tobytes()

        self._store.write_stream(self._url, key, size, pieces())
        return _File(key, size, digest.hexdigest())

    # Downloading.

    def take_state(self) -> StoredState | None:
        """As the session's."""
        stored = self._session.take_state()
        if stored is None:
            return None
        files = [_File.parse(reference) for reference in stored.values]
        self._session.set_phase("load")
        values = self._download(files)
        self._downloaded = stored.step, files
        return replace(stored, values=values)

    def take_weights(self, step: int) -> np.ndarray:
        """The run's final weights, as [1, values], if an earlier process has trained them."""
        return self._download([retrying_store(lambda: self._find_weights(step))])

    def _find_weights(self, step: int) -> _File:
        ending = f".step-{step:020d}.MANIFEST.json"
        keys = self._store.list_keys(self._url)["keys"]
        for key in sorted((key for key in keys if key.endswith(ending)), reverse=True):
            with suppress(YetoError):  # The syncer may just have replaced it.
                file = json.loads(self._store.read(self._url, key, _MANIFEST_BYTES_MAX))
                file = file["fragments"][0]
                if file["name"] in keys:
                    return _File(file["name"], file["bytes"], file["sha256"])
        raise YetoError("E_UNREACHABLE", f"the bucket has no checkpoint of step {step}", self._url)

    def _download(self, files: list[_File]) -> np.ndarray:
        values = np.empty((len(files), self._count), np.float32)
        for file in dict.fromkeys(files):  # A file that a syncer wrote has all three parts.
            wanted = {_TENSORS[i]: values[i] for i, one in enumerate(files) if one == file}
            retrying_store(partial(self._read, file, wanted))
        return values

    def _read(self, file: _File, wanted: dict[str, np.ndarray]) -> None:
        """Reads the file from its start to its end, each wanted tensor straight into its array."""
        digest, position = hashlib.sha256(), 0
        where = f"{self._url}/{file.key}"
        damaged = YetoError("E_DAMAGED", "a file of the checkpoint is damaged", where)

        def on_part() -> None:
            self._check_stop()
            report_progress()

        def read(out: memoryview) -> memoryview:
            nonlocal position
            if position + len(out) > file.size:
                raise damaged
            self._store.read_into(self._url, file.key, position, out, on_part)
            position += len(out)
            digest.update(out)
            return out

        length = int.from_bytes(read(memoryview(bytearray(8))), "little")
        try:
            head = json.loads(bytes(read(memoryview(bytearray(min(length, _HEADER_BYTES_MAX))))))
            head.pop("__metadata__", None)
            spans = sorted((*one["data_offsets"], name) for name, one in head.items())
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise damaged from error
        for begin, end, name in spans:
            if name in wanted:
                read(wanted[name].data.cast("B"))
            else:
                read(memoryview(bytearray(min(end - begin, file.size))))
        if digest.hexdigest() != file.sha256 or not wanted.keys() <= head.keys():
            raise damaged


def _safetensors_head(name: str, values: np.ndarray) -> bytes:
    tensor = {"dtype": "F32", "shape": [len(values)], "data_offsets": [0, values.nbytes]}
    return pack_header({name: tensor})
