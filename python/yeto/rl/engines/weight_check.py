# SPDX-License-Identifier: Apache-2.0
"""Whether a server has the weights that it was told to load.

In 16 bits the probe's tolerance is wider than an update, so a load without effect would be within
it. But a server whose weights have not changed repeats its own log-probs bit for bit.
"""

from collections.abc import Sequence

from yeto.rl.engines.server import Server, ServerError
from yeto.rl.ports import PROBE_CHANGE, Policy, Probe


class WrongWeights(ServerError):
    pass


class WeightCheck:
    """For one process of a server."""

    def __init__(self, server: Server, has_base: bool) -> None:
        self.has_base = has_base  # The server is known to compute with the base model now.
        self._server = server
        self._base: tuple[list[int], list[float]] | None = None  # Ids and their log-probs.
        self._last_ids: list[int] = []

    async def before_load(self, policy: Policy) -> None:
        if self.has_base and policy.probe is not None:
            ids = self._ids(policy.probe)
            self._base = ids, await self._server.score(ids)
        self.has_base = False

    async def after_load(self, policy: Policy) -> None:
        """Raises WrongWeights."""
        if (probe := policy.probe) is None:
            return
        server, ids = self._server, self._ids(probe)
        found, expected = await server.score(ids), probe.logprobs[: len(ids) - 1]
        before = server.last_probe if ids == self._last_ids else None
        if not before or found != before[0]:  # Otherwise the trainer's small changes add up.
            self._last_ids, server.last_probe = ids, (found, expected)
        what = f"computes other log-probs than the trainer for policy version {policy.version}"
        if before and found == before[0] and _mean_gap(expected, before[1]) > PROBE_CHANGE:
            raise WrongWeights(f"{what}: they are those of its earlier weights")
        if probe.is_trained and self._base is not None:
            (base_ids, base), self._base = self._base, None
            if base == (found if base_ids == ids else await server.score(base_ids)):
                raise WrongWeights(f"{what}: they are those of the base model")
        if not (gap := _mean_gap(found, expected)) <= probe.tolerance:
            raise WrongWeights(
                f"{what}: they differ by {gap:.3g} on average, and {probe.tolerance:.3g} is allowed"
            )

    def _ids(self, probe: Probe) -> list[int]:
        return [int(token) for token in probe.ids[: self._server.settings.context - 1]]


def _mean_gap(first: Sequence[float], second: Sequence[float]) -> float:
    return sum(abs(a - b) for a, b in zip(first, second, strict=True)) / max(len(first), 1)
