# SPDX-License-Identifier: Apache-2.0
"""The engine calls of one episode, with their tokens so far.

An agent's state cannot move to another machine, but its calls can. The episode is played again
there, and a call that repeats an earlier one gets that call's tokens back and continues them."""

import hashlib
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field

from yeto.rl.samples import VersionSpan


@dataclass
class Call:
    """The engine appends to the three lists while it generates."""

    key: str  # A digest of the context and the token limit.
    ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    versions: list[VersionSpan] = field(default_factory=list)

    def copy(self) -> "Call":
        return Call(self.key, list(self.ids), list(self.logprobs), list(self.versions))

    def clear(self) -> None:
        self.ids.clear()
        self.logprobs.clear()
        self.versions.clear()


class Journal:
    def __init__(self, earlier: Sequence[Call] = ()) -> None:
        """`earlier` are the calls of an interrupted attempt at the same episode."""
        self._calls: list[Call] = []
        self._unrepeated = [call.copy() for call in earlier]

    @property
    def repeated_all(self) -> bool:
        """Whether this attempt has taken over every token of the earlier one."""
        return not self._unrepeated

    def begin_call(self, context: Sequence[int], max_tokens: int) -> Call:
        key = hashlib.sha256(array("q", [max_tokens, *context])).hexdigest()[:32]
        keys = [call.key for call in self._unrepeated]
        call = self._unrepeated.pop(keys.index(key)) if key in keys else Call(key)
        self._calls.append(call)
        return call

    def calls(self) -> list[Call]:
        """A copy of all calls that have tokens, for a later attempt."""
        return [call.copy() for call in [*self._calls, *self._unrepeated] if call.ids]
