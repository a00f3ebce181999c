# SPDX-License-Identifier: Apache-2.0
"""Trains one case with the learner's trainer and with the reference, and compares the two."""

import logging
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path

import numpy as np
import torch

from yeto.backends.torch.devices import device_kind
from yeto.errors import YetoError, first_line
from yeto.learner.checks.backend import load_backend
from yeto.learner.log import log
from yeto.learner.options import Options, parse
from yeto.learner.parameters import Parameters
from yeto.learner.ranks import Ranks
from yeto.self_test.cases import SHOW_LOG, Case, Finding
from yeto.self_test.inputs import LONG_SEQ_LEN
from yeto.self_test.reference import Reference

_STEPS = 3
# With SGD an update is proportional to the gradients. AdamW would hide a wrong scale, and magnify
# the rounding of small gradients, so it has cases of its own.
_OPTIMIZER = "--optimizer=sgd"
_SHORT_ROWS = ["--seq-len=128", "--micro-batch-size=2", "--global-batch-size=4"]
_LONG_ROWS = [f"--seq-len={LONG_SEQ_LEN}", "--micro-batch-size=1", "--global-batch-size=1"]
_RATES = {"sgd": 0.1, "adamw": 1e-3, "adamw-8bit": 1e-3}


@dataclass(frozen=True)
class Errors:
    """Relative differences from the reference: of the worst step, and of the worst tensor."""

    loss: float
    gradient_norm: float
    update: float


_LIMITS = {
    "fp32": Errors(1e-5, 1e-4, 2e-3),
    "fp16": Errors(1e-3, 1e-2, 3e-2),
    "bf16": Errors(5e-3, 3e-2, 1e-1),
    "adamw": Errors(1e-5, 1e-4, 1e-2),
    "adamw-8bit": Errors(5e-3, 3e-2, 2e-1),
}


def run_case(case: Case, folder: Path, ranks: Ranks) -> Finding:
    """`folder` has the inputs. All ranks call this together, and get the same verdict."""
    dtype = case.dtype_on(device_kind())
    rows, sizes = ("long.jsonl", _LONG_ROWS) if case.has_long_rows else ("rows.jsonl", _SHORT_ROWS)
    line = [f"--model={folder / case.model}", f"--data={folder / rows}", "--weight-decay=0"]
    line += [f"--out-dir={folder}", f"--dtype={dtype}", f"--ranks={ranks.size}"]
    line += [] if "--optimizer" in case.flags else [_OPTIMIZER]
    options = parse([*line, *sizes, *case.flags.split()])
    with captured_warnings() as warnings:
        own = _train(options, ranks)
    warnings = [text for texts in ranks.gather(warnings) for text in texts]
    errors = Errors(*np.max(ranks.gather(astuple(own)), axis=0))
    limits = _LIMITS[dtype if options.optimizer == "sgd" else options.optimizer]
    parts, passed = [], True
    for name, error, limit in zip(
        ("loss", "gradient norm", "update"), astuple(errors), astuple(limits), strict=True
    ):
        within = error <= limit  # False for NaN
        parts.append(f"{name} {error:.1e}" + ("" if within else f" (limit {limit:.0e})"))
        passed = passed and within
    # A warning says, for example, that a fast kernel was rejected and a slower one was tested.
    found = "; ".join([f"{dtype} error: {', '.join(parts)}", *warnings[:1]])
    if passed and warnings:
        return Finding(case.name, "warning", found, SHOW_LOG)
    return Finding(case.name, "ok" if passed else "bad", found)


def failure(case: Case, error: Exception) -> Finding:
    """The finding for a case that raised. The traceback goes to stderr."""
    traceback.print_exception(error)
    if isinstance(error, YetoError):
        return Finding(case.name, "bad", error.what, error.hint)
    return Finding(case.name, "bad", f"{type(error).__name__}: {first_line(error)}", SHOW_LOG)


@contextmanager
def captured_warnings() -> Iterator[list[str]]:
    """Collects the warnings that the learner logs."""
    texts: list[str] = []

    def note(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            texts.append(f"warning: {record.getMessage()}")
        return True

    log.addFilter(note)
    try:
        yield texts
    finally:
        log.removeFilter(note)


def _train(options: Options, ranks: Ranks) -> Errors:
    trainer = load_backend(options)(options, ranks)
    trainer.prepare(lambda _: None)
    model = trainer.parameters()
    adapter = {}
    if options.tuning == "lora":
        # B begins as zero, which would leave A without a gradient in the first step.
        generator = torch.Generator().manual_seed(0)
        values = [0.02 * torch.randn(one.shape, generator=generator) for one in model.tensors]
        model.assign(values)
        adapter = dict(zip(model.names, values, strict=True))
    reference = Reference(options, adapter)
    if sorted(reference.tensors) != model.names:
        raise ValueError("the reference trains other tensors")
    before = _values(model, reference)[1]
    rate, found, expected = _RATES[options.optimizer], [], []
    with closing(trainer.data.feed((0, 1), None)) as feed:
        for _ in range(_STEPS):
            batch = feed.next()
            assert batch is not None
            result = trainer.step(batch, rate)
            found.append((result.loss, result.grad_norm))
            expected.append(reference.step(batch, rate))
    loss, norm = np.abs(np.divide(found, expected) - 1).max(axis=0)
    ours, theirs = _values(model, reference)
    errors = np.array([np.linalg.norm(a - b) for a, b in zip(ours, theirs, strict=True)])
    updates = np.array([np.linalg.norm(a - b) for a, b in zip(before, theirs, strict=True)])
    typical = np.median(updates[[one.size > 0 for one in ours]])  # A rank may have no rows of some.
    # The update of a tensor that hardly moves is mostly rounding.
    return Errors(loss, norm, (errors / np.maximum(updates, 0.1 * typical)).max())


def _values(model: Parameters, reference: Reference) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Copies of what this rank trains, and of the same rows of the reference."""
    theirs = [reference.tensors[name].detach().numpy() for name in model.names]
    for index, part in enumerate(model.slices):
        theirs[index] = theirs[index][part.first : part.first + part.rows]
    ours = [np.empty_like(one) for one in theirs]
    model.copy_to(ours)
    return ours, [one.copy() for one in theirs]
