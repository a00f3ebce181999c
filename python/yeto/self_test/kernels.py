# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.self_test.kernels MODEL... [-- FLAGS]` checks and times, on this device, every
candidate for every operation of these models. It prints one line of JSON for each, and exits with 1
if one is rejected. The flags are a learner's, such as --dtype."""

import gc
import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial

import torch

from yeto.backends.pretrained import load_tokenizer
from yeto.backends.torch.devices import device_kind
from yeto.backends.torch.trainer import configure_torch
from yeto.kernels.norms import Layers
from yeto.kernels.operation import ENDS, Compute, Operation
from yeto.kernels.plan import TABLE, Choice, Trial, Verdict, plan_of, try_candidate
from yeto.learner.base import open_model
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.self_test._stopwatch import measure
from yeto.tasks.causal_lm import liger
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import load_adapted

_GPU_ENDS = (0, 300, 1300, 3900, 8192)
_MODEL_TOKENS = 2048  # Of the pass that times all layers.


@dataclass(frozen=True)
class Result:
    """`operation` is the name of a row of the table, and `verdict` the value of a `Verdict`. The
    seconds are those of a forward and backward pass, for a candidate that has passed. The
    reference has none if it runs out of memory."""

    model: str
    operation: str
    shape: tuple[int, ...]  # Of its last sample.
    candidate: str
    verdict: str
    reason: str
    error_over_bound: float | None
    seconds: float | None = None
    reference_seconds: float | None = None


def check_and_time(model: str, flags: Sequence[str] = ()) -> list[Result]:
    """Loads the model as a learner does, and raises what that raises."""
    options = parse([f"--model={model}", "--data=unused", "--out-dir=unused", *flags])
    configure_torch(options)
    base = open_model(options, fetch_weights=True)
    adapted = load_adapted(options, base)
    device, loss = adapted.device, TargetLoss(adapted.model, None, adapted.compute)
    places = torch.arange(_MODEL_TOKENS, device=device)
    ids = places % adapted.base.get_input_embeddings().num_embeddings
    batch = Batch(ids[None], places, ids, len(ids), ())
    time_model = partial(measure, lambda: loss(batch).backward(), device)
    plain_seconds = time_model() if device.type == "cuda" else None
    probe = liger.text_probe(load_tokenizer(base), device)
    fused = liger.enable(adapted.base, loss, adapted.dtype, options.kernel_backend, Ranks(), probe)
    results = []
    for choice in (plan_of(adapted.base) + fused).choices:
        operation = choice.operation
        for trial in _all_trials(choice, device):
            shape = operation.samples[-1].shape if operation.samples else ()
            verdict = trial.candidate.name, trial.verdict.value, trial.reason, trial.ratio
            result = Result(model, operation.name, shape, *verdict)
            if trial.verdict is Verdict.PASSED and isinstance(operation, Layers):
                result = replace(result, seconds=time_model(), reference_seconds=plain_seconds)
            elif trial.verdict is Verdict.PASSED:
                result = replace(result, seconds=_time(operation, trial.candidate.compute, device))
                with suppress(torch.OutOfMemoryError):
                    seconds = _time(operation, type(operation).reference, device)
                    result = replace(result, reference_seconds=seconds)
            results.append(result)
    return results


def _all_trials(choice: Choice, device: torch.device) -> Iterator[Trial]:
    """Those of the plan, and of the candidates that it did not need."""
    yield from choice.trials
    for candidate in TABLE[type(choice.operation)]:
        if all(trial.candidate is not candidate for trial in choice.trials):
            yield try_candidate(candidate, choice.operation, device)


def _time(operation: Operation, kernel: Compute, device: torch.device) -> float:
    ends = _GPU_ENDS if device.type == "cuda" else ENDS
    inputs = operation.inputs(ends, device)
    weights = torch.randn_like(operation.results(kernel, ends, inputs)[0])
    return measure(partial(operation.results, kernel, ends, inputs, weights), device)


def main(arguments: Sequence[str]) -> int:
    split = arguments.index("--") if "--" in arguments else len(arguments)
    verdicts = set()
    for model in arguments[:split]:
        for result in check_and_time(model, arguments[split + 1 :]):
            print(json.dumps(asdict(result)), flush=True)
            verdicts.add(result.verdict)
        gc.collect()
        device_kind().empty_cache()
    return int(Verdict.REJECTED.value in verdicts)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
