# SPDX-License-Identifier: Apache-2.0
"""Makes a kernel's first call as large as a training pass.

flash-linear-attention tunes each kernel at its first call, and keeps the result for all lengths.
Otherwise that call would be the short start-up comparison.
"""

from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import cache

import torch

from yeto.learner.dataset import Dataset, plan
from yeto.learner.options import Options
from yeto.learner.token_data import text_training
from yeto.tasks.causal_lm.kernel_check import ENDS, Sample, draw_inputs, outside_pass
from yeto.tasks.causal_lm.rows import Ends

_TOKENS_MAX = 8192  # This fills any GPU, and more would only take memory and time.

_job: tuple[Options, Dataset | None] | None = None
_tuned: set[Hashable] = set()


def expect(options: Options, dataset: Dataset | None) -> None:
    """Names the job before its model is loaded. Without data, a pass is one full sequence."""
    global _job
    _job = options, dataset
    _pass_rows.cache_clear()


def tune(
    name: str, kernel: Callable[..., torch.Tensor], samples: Sequence[Sample], device: torch.device
) -> None:
    """Calls `kernel` once, forward and backward. It takes the rows' ends and then the samples."""
    key = (name, tuple(samples), device)
    if _job is None or device.type != "cuda" or key in _tuned:
        return
    _tuned.add(key)
    ends = _pass_rows()
    # The comparison that follows reports a kernel that does not work.
    with suppress(Exception), outside_pass(device):
        repeated = torch.arange(ends[-1], device=device) % ENDS[-1]
        inputs = [
            tensor if sample.time is None else tensor.index_select(sample.time, repeated)
            for sample, tensor in zip(samples, draw_inputs(samples, device), strict=True)
        ]
        out = kernel(ends, *(tensor.requires_grad_() for tensor in inputs))
        out.backward(torch.ones_like(out))


@cache
def _pass_rows() -> Ends:
    """Rows of the average length, as many as a rank computes in an average step."""
    assert _job is not None
    options, dataset = _job
    if dataset is None:
        return 0, min(options.seq_len, _TOKENS_MAX)
    training = text_training(options, dataset, plan(options, dataset))
    mean = training.epoch.example_tokens
    tokens = min(_TOKENS_MAX, training.at_once * mean / options.ranks)
    length = min(_TOKENS_MAX, round(mean))
    return tuple(length * row for row in range(1 + max(1, round(tokens / length))))
