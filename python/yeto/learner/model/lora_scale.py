# SPDX-License-Identifier: Apache-2.0
"""The scale of a LoRA adapter, in the form that every loader understands."""

import math

from yeto.learner.options import Options


def plain_alpha(options: Options) -> float:
    """The `lora_alpha` with which alpha / r is the run's scale. That of rsLoRA is alpha / √r, but
    SGLang and llama.cpp ignore `use_rslora`. A whole number is an int, as some loaders require."""
    alpha: float = options.lora_alpha
    if options.rslora:
        alpha *= math.sqrt(options.lora_r)
    return int(alpha) if alpha.is_integer() else alpha
