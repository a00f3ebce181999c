# SPDX-License-Identifier: Apache-2.0
"""The size of a training pass, for kernels that tune themselves.

flash-linear-attention tunes each kernel at its first call, and keeps the result for all lengths.
Otherwise that call would be the short start-up comparison.
"""

from functools import cache

from yeto.kernels.rows import Ends
from yeto.learner.dataset import Dataset, plan
from yeto.learner.options import Options
from yeto.learner.token_data import text_training

_TOKENS_MAX = 8192  # This fills any GPU, and more would only take memory and time.

_job: tuple[Options, Dataset | None] | None = None


def expect(options: Options, dataset: Dataset | None) -> None:
    """Names the job before its model is loaded. Without data, a pass is one full sequence."""
    global _job
    _job = options, dataset
    pass_rows.cache_clear()


@cache
def pass_rows() -> Ends | None:
    """Rows of the average length, as many as a rank computes in an average step."""
    if _job is None:
        return None
    options, dataset = _job
    if dataset is None:
        return 0, min(options.seq_len, _TOKENS_MAX)
    training = text_training(options, dataset, plan(options, dataset))
    mean = training.epoch.example_tokens
    tokens = min(_TOKENS_MAX, training.at_once * mean / options.ranks)
    length = min(_TOKENS_MAX, round(mean))
    return tuple(length * row for row in range(1 + max(1, round(tokens / length))))
