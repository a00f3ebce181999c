# SPDX-License-Identifier: Apache-2.0
"""The check before launch. It needs neither Megatron-Core nor PyTorch."""

from contextlib import suppress
from importlib import import_module
from typing import Any

from yeto.backends.megatron.layout import SUPPORTS, USE_TORCH, check_model, check_vocabulary
from yeto.backends.pretrained import load_tokenizer, token_count
from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.learner.checks.backend import refuse_unsupported
from yeto.learner.options import Options


def check(options: Options) -> dict[str, Any]:
    """The yeto.check/1 report. Raises YetoError if a Megatron island would refuse the run."""
    refuse_unsupported(options, SUPPORTS)
    base = open_model(options, fetch_weights=False)
    check_model(options, base)
    report: dict[str, Any] = import_module(options.kind.check).check(options)
    if options.trains_vocabulary:  # Otherwise the task has refused a tokenizer that is too large.
        check_vocabulary(options, base, token_count(load_tokenizer(base, grows=True)))
    return report


def refuse_cpu() -> None:
    """Megatron-Core computes on a CPU only where its use of CUDA has been replaced."""
    with suppress(ImportError):
        import torch

        from yeto.backends.megatron.stage import computes_on

        if computes_on(torch.device("cpu")):
            return
    what = "--island-backend megatron needs NVIDIA GPUs, but an island uses CPUs"
    raise YetoError("E_CONFLICT", what, hint=USE_TORCH)
