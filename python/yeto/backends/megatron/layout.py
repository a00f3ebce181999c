# SPDX-License-Identifier: Apache-2.0
"""Which models, flags and parallel sizes Megatron-Core can train. This imports no framework."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.checks.capabilities import facts_of, limits_of, trainer_of
from yeto.learner.options import Options

Limits = Mapping[str, Sequence[Any]]

SUPPORTS: Limits = limits_of("megatron")
MODELS: Limits = limits_of("megatron", "model.")
USE_TORCH = "use --island-backend torch"


def check_model(options: Options, base: BaseFolder) -> None:
    """Raises YetoError if the backend cannot train this model with these flags."""
    own = replace(
        options, rl_backend="native", island_backend="megatron", trust_remote_code=base.code
    )
    own = replace(own, rl_backend_arg=None, rl_trainer_python=None)
    trainer_of(own, facts_of(own, own.device, base.config))


def check_vocabulary(options: Options, base: BaseFolder, tokens: int) -> None:
    if base.vocabulary is not None and tokens > base.vocabulary:
        what = "--island-backend megatron cannot add rows for new tokens to the embedding"
        raise YetoError("E_MODEL", what, options.model, USE_TORCH)


def stage_layers(layers: int, stages: int) -> list[range]:
    """The layers of each pipeline stage. The last stage, which has the head, never has more than
    another one."""
    ends = [-(-layers * stage // stages) for stage in range(stages + 1)]
    return [range(begin, end) for begin, end in zip(ends, ends[1:], strict=False)]
