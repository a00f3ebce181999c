# SPDX-License-Identifier: Apache-2.0
"""Which models and parallel sizes Miles and verl can train with Megatron-Core."""

from dataclasses import replace

from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.trainers.choice import choose_backend


def check_layout(options: Options, base: BaseFolder) -> None:
    """Raises YetoError for an unknown kind of model, or a size that cannot be split evenly."""
    name = "verl" if options.rl_backend == "verl" else "miles"
    choose_backend(replace(options, rl_backend=name, island_backend="megatron"), base)
