# SPDX-License-Identifier: Apache-2.0
"""The worth of islands: how many synchronous ones reach the same held-out loss in the same steps.

Each side's learning rate is tuned on the first seed. Unless told otherwise, the synchronous side
also gets the better of the optimizers.
"""

import math
from collections.abc import Callable, Collection
from dataclasses import replace

from bench.convergence.cells import SEEDS, Cell

# The held-out loss of a cell and a seed. It is asked for the same run many times.
Loss = Callable[[Cell, int], float]

RATES = (0.5, 0.7, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 8.0, 11.0, 16.0, 23.0, 32.0)  # times the regime's
FIRST_RATES = {"adamw": 3.0, "muon": 8.0}  # where the search starts, by optimizer


def tune_rate(loss: Loss, cell: Cell) -> Cell:
    """The cell at a rate whose two neighbours in RATES are no better."""

    def at(index: int) -> float:
        if not 0 <= index < len(RATES):
            raise ValueError(f"the best learning rate of {cell.name()} may lie outside RATES")
        value = loss(replace(cell, lr=RATES[index]), SEEDS[0])
        return value if math.isfinite(value) else math.inf

    best = RATES.index(FIRST_RATES[cell.optimizer])
    for direction in (-1, 1):
        while at(best + direction) < at(best) or at(best) == math.inf:
            best += direction
    return replace(cell, lr=RATES[best])


def synchronous_islands(
    synchronous: Loss, target: float, seed: int, optimizers: Collection[str] = FIRST_RATES
) -> float:
    """How many synchronous islands reach the loss `target` with the best of `optimizers`. The loss
    is taken as linear in the logarithm of their number between powers of two, and below one."""

    def best_loss(islands: int) -> float:
        cells = [tune_rate(synchronous, Cell(islands, optimizer=name)) for name in optimizers]
        return synchronous(min(cells, key=lambda cell: synchronous(cell, SEEDS[0])), seed)

    fewer = 2
    while best_loss(2 * fewer) > target:
        fewer *= 2
        if fewer > 16:
            raise ValueError(f"{fewer} synchronous islands do not reach a loss of {target:.4f}")
    if best_loss(fewer) < target:
        fewer = 1
    return interpolate(target, fewer, best_loss(fewer), best_loss(2 * fewer))


def interpolate(target: float, fewer: int, above: float, below: float) -> float:
    """The worth of a loss, if `fewer` islands reach `above` and twice as many `below`."""
    return float(fewer * 2 ** ((above - target) / (above - below)))
