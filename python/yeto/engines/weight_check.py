# SPDX-License-Identifier: Apache-2.0
"""Whether a server has the weights that it was told to load.

In 16 bits the probe's tolerance is wider than an update, so a load without effect would be within
it. But a server whose weights have not changed repeats its own log-probs bit for bit.
"""

from collections.abc import Sequence

from yeto.engines.server import Server, ServerError
from yeto.generation import PROBE_CHANGE, Policy


class WrongWeights(ServerError):
    pass


class WeightCheck:
    """For one process of a server."""

    def __init__(self, server: Server, has_base: bool) -> None:
        self.has_base = has_base  # The server is known to compute with the base model now.
        self._server = server
        self._base: tuple[Policy, list[float]] | None = None  # Its log-probs of that probe.
        self._last_ids: list[int] = []

    async def before_load(self, policy: Policy) -> None:
        if self.has_base and policy.probe is not None:
            self._base = policy, await self._score(policy)
        self.has_base = False

    async def after_load(self, policy: Policy) -> None:
        """Raises WrongWeights."""
        if (probe := policy.probe) is None:
            return
        server, ids = self._server, self._ids(policy)
        found = await self._score(policy)
        start = len(policy.probe_prompt.ids) if policy.probe_prompt else 1
        expected = probe.logprobs[: len(ids) - start]
        before = server.last_probe if ids == self._last_ids else None
        if not before or found != before[0]:  # Otherwise the trainer's small changes add up.
            self._last_ids, server.last_probe = ids, (found, expected)
        what = f"computes other log-probs than the trainer for policy version {policy.version}"
        if before and found == before[0] and _mean_gap(expected, before[1]) > PROBE_CHANGE:
            raise WrongWeights(f"{what}: they are those of its earlier weights")
        if probe.is_trained and self._base is not None:
            (first, base), self._base = self._base, None
            if base == (found if self._ids(first) == ids else await self._score(first)):
                raise WrongWeights(f"{what}: they are those of the base model")
        if not (gap := _mean_gap(found, expected)) <= probe.tolerance:
            raise WrongWeights(
                f"{what}: they differ by {gap:.3g} on average, and {probe.tolerance:.3g} is allowed"
            )

    def _ids(self, policy: Policy) -> list[int]:
        assert policy.probe is not None
        before = policy.probe_prompt.ids[:-1] if policy.probe_prompt else ()
        return list(map(int, [*before, *policy.probe.ids]))[: self._server.settings.context - 1]

    async def _score(self, policy: Policy) -> list[float]:
        if policy.probe_prompt and (images := policy.probe_prompt.images):
            return await self._server.score_response(self._ids(policy), images)
        return await self._server.score(self._ids(policy))


def _mean_gap(first: Sequence[float], second: Sequence[float]) -> float:
    return sum(abs(a - b) for a, b in zip(first, second, strict=True)) / max(len(first), 1)
