# SPDX-License-Identifier: Apache-2.0
"""The schedule of an island that trains alone. Its rates are those of the syncer's optimizer."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from yeto import _core
from yeto.learner.data.feed import Feed
from yeto.learner.exchange.mode import ExchangeMode
from yeto.learner.exchange.optimizer_recipe import OptimizerRecipe, optimizer_recipe
from yeto.learner.options import Options
from yeto.learner.trainer import Trainer
from yeto.learner.training.schedule import Budget, Schedule


class StepSchedule(Schedule):
    """It depends only on what was trained, and ignores what the syncer has heard of that."""

    def __init__(
        self,
        options: Options,
        budget: Budget,
        recipe: OptimizerRecipe,
        feed: Callable[[], Feed | None],
    ) -> None:
        super().__init__(options, replace(budget, tokens=options.tokens))
        self._recipe = recipe
        self._feed = feed

    def join(self, run_tokens: int, rounds: int, total_rounds: int) -> None:
        limit = min(filter(None, (self._recipe.max_steps, total_rounds)), default=0)
        self._recipe = replace(self._recipe, max_steps=limit)
        self._budget = replace(self._budget, local_steps=limit or None)

    def rate(self, tokens: int) -> float:
        middle = self._own_tokens + tokens / 2
        return _core.learning_rate(self._recipe, self._steps + 1, middle, self._examples_done())

    def heard(self, run_tokens: int, rounds: int) -> None:
        pass

    @property
    def progress(self) -> float:
        total = self._recipe.data_samples
        return min(1.0, max(self._progress, self._examples_done() / total if total else 0))

    @property
    def has_end(self) -> bool:
        return self._budget.known or self._recipe.data_samples > 0

    def restore(self, state: dict[str, Any]) -> None:
        self._steps = self._fresh_steps = state["steps"]
        self._own_tokens = state["heard_tokens"] + state["own_tokens"]
        self._progress = 0.0  # The run may have been made longer.
        self._progress = self._at(0, 0)

    def _examples_done(self) -> int:
        feed = self._feed()
        return feed.examples_done if feed else 0


def make_schedule(options: Options, trainer: Trainer, feed: Callable[[], Feed | None]) -> Schedule:
    """`feed` gives the island's feed, once it has one."""
    training = trainer.data.training
    tokens = min(filter(None, (options.tokens, training.data_tokens)), default=None)
    budget = Budget(tokens, None if options.exchanges_gradients else options.local_steps)
    has_own_weights = options.syncer is None or options.exchange_mode is ExchangeMode.NONE
    if options.seats == 1 and has_own_weights:
        return StepSchedule(options, budget, optimizer_recipe(options, trainer), feed)
    return Schedule(options, budget)
