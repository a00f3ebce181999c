# SPDX-License-Identifier: Apache-2.0
"""Tells an outage of a judge or an environment from a failure that belongs to one response.

After a failure, the last call that succeeded is repeated. If that now fails in the same way, the
service is away: the group waits and is tried again, so no prompt is used up meanwhile.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.process.outage import Backoff, is_network_error

# Of a failure that may as well be a wrong URL or a bad prompt, while nothing has succeeded yet.
_DOUBT_SECONDS = 120.0


class _Outcome(Protocol):
    @property
    def error(self) -> str: ...


class OutageGuard[Item, Result: _Outcome]:
    def __init__(
        self,
        name: str,
        call: Callable[[list[Item]], Awaitable[list[Result]]],
        *,
        together: bool = False,
        costly: bool = False,
    ) -> None:
        """`together`: the results of one call may depend on each other. `costly`: calls are
        repeated only for a network error, or if a whole group has failed."""
        self._name, self._call, self._together, self._costly = name, call, together, costly
        self._succeeded: list[Item] = []
        self._waiting: dict[Backoff, str] = {}  # The error of each group that waits.

    @property
    def trouble(self) -> str:
        """For the status; empty unless there is an outage."""
        return next((f"{self._name} is unavailable: {why}" for why in self._waiting.values()), "")

    async def run(self, items: list[Item], has_trained: bool) -> list[Result]:
        """One result per item. `has_trained` says that the service worked earlier in this run.
        Raises E_UNREACHABLE if an outage lasts longer than --recover-timeout."""
        results, backoff, may_repeat = await self._call(items), Backoff(), True
        try:
            while backoff.timeout and (errors := self._errors(items, results)):
                network, all_failed = any(map(is_network_error, errors)), len(errors) == len(items)
                suspect = network or all_failed or bool(self._waiting)
                if self._succeeded:
                    away = (suspect or self._should_probe(results)) and await self._fails_too(
                        errors
                    )
                else:
                    certain = has_trained and (network or len(self._waiting) > 1)
                    patient = certain or backoff.waited < min(_DOUBT_SECONDS, backoff.timeout / 2)
                    away = all_failed and (network or has_trained) and patient
                if away:
                    await self._wait(backoff, errors[0])
                elif not (suspect and may_repeat and self._succeeded):
                    break
                may_repeat = away  # Once more, because the outage may have just ended.
                await self._repeat(items, results)
        finally:
            self._waiting.pop(backoff, None)
        return results

    def _should_probe(self, results: list[Result]) -> bool:
        """Whether to test the service even though nothing points to an outage."""
        return not self._costly

    def _errors(self, items: list[Item], results: list[Result]) -> list[str]:
        """It also remembers what has succeeded."""
        if good := [item for item, one in zip(items, results, strict=True) if not one.error]:
            self._succeeded = good if self._together else good[:1]
        return [one.error for one in results if one.error]

    async def _fails_too(self, errors: Sequence[str]) -> bool:
        """Another error may only mean that a response cannot be scored twice."""
        kinds = set(map(_kind, errors))
        again = await self._call(self._succeeded)
        return any(is_network_error(one.error) or _kind(one.error) in kinds for one in again)

    async def _wait(self, backoff: Backoff, error: str) -> None:
        if (pause := backoff.next_pause()) is None:
            what = f"{self._name} has been unavailable for {backoff.timeout:g} s: {error}"
            hint = "check the service that it calls, or raise --recover-timeout"
            raise YetoError("E_UNREACHABLE", what, hint=hint)
        is_news = not self._waiting
        self._waiting[backoff] = error
        if is_news:
            log.warning(f"{self.trouble}; waiting for it")
        await asyncio.sleep(pause)

    async def _repeat(self, items: list[Item], results: list[Result]) -> None:
        places = [at for at, one in enumerate(results) if one.error or self._together]
        for at, result in zip(places, await self._call([items[at] for at in places]), strict=True):
            results[at] = result


def _kind(error: str) -> str:
    """The start of a message, without numbers and ids."""
    return re.sub(r"\w*\d\w*", "0", error)[:40]
