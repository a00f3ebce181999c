# SPDX-License-Identifier: Apache-2.0
"""The jobs and fleets, and how a home link is scaled to a tiny model."""

from __future__ import annotations

from dataclasses import dataclass

HOME_UP_BIT_S = 20e6
HOME_DOWN_BIT_S = 200e6
REAL_STEP_S = 0.5  # 4,096 tokens: of 1.7B on an RTX 4090, or of an 8B LoRA on an H100.
ROW_TOKENS = 32  # An island trains one row in each step.
OVERTIME = 2  # A run is stopped after this many times its planned steps.


@dataclass(frozen=True)
class Link:
    up_bit_s: float
    down_bit_s: float


@dataclass(frozen=True)
class Case:
    tuning: str
    real_parameters: float  # The trained ones.
    islands: int  # With the slow one.
    steps: int  # Of each island, if all trained equally and never waited.
    step_s: float  # Long enough for two cores to keep up.

    @property
    def name(self) -> str:
        return f"{self.tuning}-{self.islands}"

    @property
    def fast_islands(self) -> int:
        return self.islands - 1

    def link(self, parameters: int) -> Link:
        """Over it, an update of `parameters` values takes as many steps as the real job's."""
        scale = parameters / self.real_parameters * REAL_STEP_S / self.step_s
        return Link(HOME_UP_BIT_S * scale, HOME_DOWN_BIT_S * scale)


# A q4 update takes 720 steps in full fine-tuning, and 18 with the LoRA.
CASES = (
    Case("full", 1.7e9, islands=3, steps=5760, step_s=0.025),
    Case("full", 1.7e9, islands=5, steps=5760, step_s=0.042),
    Case("lora", 42e6, islands=3, steps=800, step_s=0.1),
    Case("lora", 42e6, islands=5, steps=800, step_s=0.1),
)


@dataclass(frozen=True)
class MixedCase:
    slowdowns: tuple[int, ...]  # Of each island, against the fastest.
    batch: int
    exchange: str
    batch_s: float = REAL_STEP_S  # What the fastest island takes for a whole batch.

    @property
    def name(self) -> str:
        return "-".join(map(str, (self.exchange, self.batch, "by", *self.slowdowns)))

    @property
    def row_s(self) -> list[float]:
        return [slowdown * self.batch_s / self.batch for slowdown in self.slowdowns]

    @property
    def best_rows_per_s(self) -> float:
        """With the split of a batch into whole rows that ends first."""
        ends = sorted(row_s * rows for row_s in self.row_s for rows in range(1, self.batch + 1))
        return self.batch / ends[self.batch - 1]

    @property
    def rows(self) -> int:
        return self.batch * round(MIXED_BATCHES * self.batch_s * self.best_rows_per_s / self.batch)


MIXED_BATCHES = 80  # At best, a run lasts as long as so many batches take on the fastest island.
MIXED_CASES = tuple(
    MixedCase(slowdowns, batch, exchange)
    for slowdowns in ((1, 6), (1, 1, 3), (1, 2, 4, 8))
    for batch in (16, 128)
    for exchange in ("gradients", "weights")
)
