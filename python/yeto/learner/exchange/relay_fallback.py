# SPDX-License-Identifier: Apache-2.0
"""While a lone island's bucket fails, its snapshots go to the controller instead.

The node daemon uploads them; see src/yeto/fleet/node/cut_uploader.h. Only rank 0 uses this module.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

from yeto.learner.exchange.bucket_state import BucketState
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.full_disk import ignoring_full_disk
from yeto.learner.snapshots import snapshot
from yeto.learner.snapshots.checkpointer import FOLDER, Checkpointer

_REQUEST = "bucket-failed"  # In the island's folder. The node daemon uploads while it exists.


class RelayFallback:
    def __init__(self, options: Options, bucket: BucketState, checkpointer: Checkpointer) -> None:
        self._bucket, self._checkpointer = bucket, checkpointer
        self._request = Path(options.out_dir) / _REQUEST
        self._snapshots = Path(options.out_dir) / FOLDER
        self._interval_s = float(os.environ["YETO_CHECKPOINT_EVERY"])  # A syncer's flag.
        self._step: int | None = None  # Of the last snapshot that was taken for the controller.
        self._taken_at = 0.0

    def is_needed(self) -> bool:
        """Whether the bucket has failed. Also tells the node daemon."""
        has_failed = self._bucket.has_failed()
        if has_failed and not self._request.exists():
            log.warning("the bucket keeps failing, so the state goes to the controller instead")
            with ignoring_full_disk():
                self._request.touch()
        elif not has_failed:
            self._request.unlink(missing_ok=True)
            self._step = None
        return has_failed

    def take_turn(self, step: int) -> bool:
        """Whether the caller must save a snapshot of this step now."""
        if not self.is_needed():
            return False
        is_early = time.monotonic() - self._taken_at < self._interval_s
        if self._step is not None and (is_early or not self._has_arrived()):
            return False
        self._step, self._taken_at = step, time.monotonic()
        return True

    def is_nothing_saved(self) -> bool:
        """Whether the last snapshot can reach neither bucket nor controller."""
        if not self.is_needed() or self._step is None or self._has_arrived():
            return False
        newest = max((step for step, _ in snapshot.folders(self._snapshots)), default=0)
        is_unwritten = newest < self._step and not self._checkpointer.is_busy()
        return is_unwritten or bool(self._read("upload-error"))

    def _has_arrived(self) -> bool:
        return int(self._read("uploaded-step") or 0) >= (self._step or 0)

    def _read(self, name: str) -> str:
        with suppress(OSError):
            return (self._snapshots / name).read_text(encoding="utf-8")
        return ""
