# SPDX-License-Identifier: Apache-2.0
"""What a request asks of `yeto serve` and an episode of RL cannot record."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Demands:
    schema: dict[str, Any] | None = None  # Of the reply's content.
    forced: Sequence[str] = ()  # The reply calls one of these tools.
    strict: Sequence[str] = ()  # The arguments of these tools always fit their schemas.
    top_logprobs: int | None = None  # As in `Sampling`.
    is_prefilled: bool = False  # The reply continues the last message.
