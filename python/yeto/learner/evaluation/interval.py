# SPDX-License-Identifier: Apache-2.0
"""Chooses --eval-every auto, so that validation takes only a share of a run's compute."""

from yeto.learner.options import AutomaticInterval, Options
from yeto.learner.trainer import Data

_COMPUTE_SHARE = 0.1
_TRAINING_COST = 3  # Of a token, in forward passes.
_INTERVALS_MIN = 2  # An evaluation at half time shows whether the second half has helped.


def evaluation_interval(options: Options, data: Data) -> float:
    """The share of the run between two evaluations. It follows from the flags and the data, and not
    from measured times, so a restarted island finds the same."""
    every = options.eval_every
    if not (isinstance(every, AutomaticInterval) and options.recipe_has("ValidationShare")):
        return every
    # These decide the result by the evaluations, and a worker does not hold up training.
    if options.early_stop or options.load_best_model_at_end or options.eval_worker:
        return every
    batches = (one for source in data.heldout.values() for one in source)
    heldout_tokens = sum(one.work.tokens for one in batches)
    if not heldout_tokens or data.training.steps is None:
        return every
    plan = data.training.check_facts()
    step_tokens = plan["batch_examples"] * plan["epoch_tokens"] / plan["epoch_examples"]
    affordable = _COMPUTE_SHARE * _TRAINING_COST * plan["steps"] * step_tokens / heldout_tokens
    return max(every, 1 / max(_INTERVALS_MIN, int(affordable)))
