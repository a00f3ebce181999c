# SPDX-License-Identifier: Apache-2.0
"""Keeps the requests of a group on one server, whose prefix cache has their earlier tokens."""

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from statistics import fmean

_GROUPS_MAX = 1 << 16  # Nobody reports a group's end, so the least recently used are forgotten.
# A server may have this multiple of the others' mean load, plus so many groups. Loads swing by
# whole groups as episodes call their tools, and each move computes a group's contexts again.
_LOAD_FACTOR = 1.5
_SLACK_GROUPS = 2


class Router[Server: Hashable]:
    def __init__(self, batch_size: int, group_size: int) -> None:
        """A server generates `batch_size` responses at once, and queues the others."""
        self._batch_size = batch_size
        self._group_size = group_size
        self._homes: OrderedDict[Hashable, Server] = OrderedDict()
        self._requests: Counter[Server] = Counter()
        self._assignments = 0
        self._last_assignment: Counter[Server] = Counter()

    @contextmanager
    def route(self, group: Hashable, servers: Sequence[Server]) -> Iterator[Server]:
        """Chooses one of `servers` for a request, which counts as its load inside the block."""
        home = self._homes.pop(group, None)
        if home is None or home not in servers or self._is_overloaded(home, servers):
            home = min(servers, key=lambda one: (self._requests[one], self._last_assignment[one]))
            self._assignments += 1
            self._last_assignment[home] = self._assignments
        self._homes[group] = home
        if len(self._homes) > _GROUPS_MAX:
            self._homes.popitem(last=False)
        self._requests[home] += 1
        try:
            yield home
        finally:
            self._requests[home] -= 1

    def _is_overloaded(self, server: Server, servers: Sequence[Server]) -> bool:
        others = [self._requests[one] for one in servers if one != server]
        if not others:
            return False
        fair_limit = _LOAD_FACTOR * fmean(others) + _SLACK_GROUPS * self._group_size
        load = self._requests[server]
        # With a smaller gap, the other server would be the busier one after the move.
        moving_helps = load - min(others) >= min(2 * self._group_size, self._batch_size)
        return moving_helps and load >= min(self._batch_size, fair_limit)
