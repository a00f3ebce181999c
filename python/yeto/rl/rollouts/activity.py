# SPDX-License-Identifier: Apache-2.0
"""Whether a rollout worker does useful work, so that long responses are not taken for a stall."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_FAILED_GROUPS_MAX = 3


class Activity:
    """A job counts while it runs, up to its time limit. After several groups in a row without a
    reward, new jobs do not count until a group gets one. For one thread."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._jobs: list[Callable[[], bool]] = []  # Each says whether it still counts.
        self._failed_groups = 0
        self._scored = False

    @contextmanager
    def job(
        self,
        limit_seconds: float,
        renewed_at: Callable[[], float] = lambda: 0.0,
        clock: Callable[[], float] | None = None,
    ) -> Iterator[None]:
        """The limit counts from the job's start, or from `renewed_at()` if that is later. A job may
        have its own `clock`, such as one that stands still while the engines sleep."""
        now = clock or self._clock
        start, is_trusted = now(), self._failed_groups < _FAILED_GROUPS_MAX

        def counts() -> bool:
            return is_trusted and now() < max(start, renewed_at()) + limit_seconds

        self._jobs.append(counts)
        try:
            yield
        finally:
            self._jobs.remove(counts)

    def group_ended(self, rewarded: bool) -> None:
        self._failed_groups = 0 if rewarded else self._failed_groups + 1
        self._scored |= rewarded

    def poll(self) -> bool:
        """Whether a job counts now, or a group has got a reward since the last call."""
        scored, self._scored = self._scored, False
        return scored or any(counts() for counts in self._jobs)
