# SPDX-License-Identifier: Apache-2.0
"""Has the node daemon upload what was saved; see src/yeto/fleet/node/version_uploader.h.

On the controller's own machine there is no outbox, and nothing to wait for."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log


class Outbox:
    def __init__(self, out_dir: Path) -> None:
        self._folder = out_dir / "outbox"
        self._waited_s = 0.0
        self._warn_at_s = 60.0

    def exists(self) -> bool:
        return self._folder.is_dir()

    def request_upload(self) -> None:
        """The outbox is not empty until the controller has all that is saved."""
        self._put("awaited")

    def hurry(self) -> None:
        """Asks for an upload at full speed, for which nothing waits."""
        self._put("hurry")

    def is_empty(self) -> bool:
        return not any(self._folder.glob("awaited-*"))

    def wait(self, give_up: Callable[[], bool]) -> None:
        begun = time.monotonic()
        while not (self.is_empty() or give_up()):
            report_progress()
            time.sleep(0.05)
        self._waited_s += time.monotonic() - begun
        if self._waited_s >= self._warn_at_s:
            self._warn_at_s = 2 * self._waited_s
            log.warning(
                f"training has waited {self._waited_s:.0f} s so far for the upload of versions; "
                "raise --save-steps, --save-epochs or --eval-steps"
            )

    def _put(self, kind: str) -> None:
        with suppress(OSError):
            (self._folder / f"{kind}-{time.time_ns()}").touch()
