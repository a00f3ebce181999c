# SPDX-License-Identifier: Apache-2.0
"""The named metrics of a task, as sums that can be added over micro-batches, ranks and steps."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Tally:
    """A metric is the sum of its totals over the sum of its counts, or a difference of two such."""

    differences: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    sums: dict[str, tuple[Any, Any]] = field(default_factory=dict)

    def add(self, name: str, total: Any, count: Any = 1) -> None:
        """Takes numbers or detached scalar tensors, which stay on their device until `take`."""
        old_total, old_count = self.sums.get(name, (0, 0))
        self.sums[name] = old_total + total, old_count + count

    def take(self) -> "Tally":
        """Moves the sums, as floats, into a new tally."""
        sums, self.sums = self.sums, {}
        return Tally(self.differences, {key: (float(a), float(b)) for key, (a, b) in sums.items()})

    def merge(self, others: Iterable["Tally"]) -> "Tally":
        """Adds the others to this one, and returns it."""
        for other in others:
            self.differences = {**self.differences, **other.differences}
            for name, (total, count) in other.sums.items():
                self.add(name, total, count)
        return self

    def means(self) -> dict[str, float]:
        """Leaves out what was never counted or is not finite."""
        means = {name: float(total / count) for name, (total, count) in self.sums.items() if count}
        for name, (first, second) in self.differences.items():
            means[name] = means.get(first, math.nan) - means.get(second, math.nan)
        return {name: value for name, value in means.items() if math.isfinite(value)}
