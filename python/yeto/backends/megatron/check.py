# SPDX-License-Identifier: Apache-2.0
"""The check before launch. It needs neither Megatron-Core nor PyTorch."""

from importlib import import_module
from typing import Any

from yeto.backends.megatron.layout import SUPPORTS, check_model, check_vocabulary
from yeto.backends.pretrained import load_tokenizer, token_count
from yeto.learner.backend import refuse_unsupported
from yeto.learner.base import open_model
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
