# SPDX-License-Identifier: Apache-2.0
"""The check before launch, and the flags' rules. It works without PyTorch."""

import math
from typing import Any

from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.learner.dataset import open_dataset
from yeto.learner.options import Options
from yeto.tasks.causal_lm import check as causal
from yeto.tasks.preference.examples import LabelledExamples

_WITHOUT_REFERENCE = {"simpo", "orpo", "sft"}


def check(options: Options) -> dict[str, Any]:
    """The yeto.check/1 report. Raises YetoError if the run would be refused."""
    loss_weights(options)
    findings, examples = causal.check(options), None
    if options.training_mode == "kto":
        dataset = open_dataset(options, open_model(options, fetch_weights=False).path)
        examples = LabelledExamples(dataset.with_length(options), dataset)
    findings["warnings"] += warnings(options, examples)
    return findings


def loss_weights(options: Options) -> list[tuple[str, float]]:
    """Each --loss-type with its weight. Raises YetoError."""
    names, text = options.loss_type.split(","), options.loss_weights
    try:
        weights = [1.0] * len(names) if text is None else [float(one) for one in text.split(",")]
    except ValueError:
        weights = []
    if len(weights) != len(names) or not all(0 < weight < math.inf for weight in weights):
        raise YetoError(
            "E_TYPE",
            f"--loss-weights {text} is not one positive number for each of {', '.join(names)}",
            hint="for example --loss-type sigmoid,sft --loss-weights 1,0.2",
        )
    return list(zip(names, weights, strict=True))


def needs_reference(options: Options) -> bool:
    """SimPO and ORPO do not, also with `sft`. That alone has the reference for its metrics."""
    names = set(options.loss_type.split(","))
    return options.training_mode == "kto" or names == {"sft"} or bool(names - _WITHOUT_REFERENCE)


def trains_prompts(options: Options) -> bool:
    """TRL's ORPO, which Axolotl uses too, has a cross-entropy on the chosen answer's prompt."""
    is_trls = options.recipe.get("conventions") in ("trl", "axolotl")
    return is_trls and options.training_mode == "dpo" and "orpo" in options.loss_type.split(",")


def warnings(options: Options, examples: LabelledExamples | None) -> list[str]:
    dropout = "--lora-dropout is not used: it would distort the comparison with the reference"
    found = [dropout] * bool(options.lora_dropout)
    if options.simpo_gamma is not None and "simpo" not in options.loss_type.split(","):
        found.append("--simpo-gamma has no effect without --loss-type simpo")
    if examples is None:
        return found
    counts = f"an epoch has {examples.good:,} good and {examples.bad:,} bad answers"
    good, bad = examples.good * options.desirable_weight, examples.bad * options.undesirable_weight
    if not (good and bad):
        found.append(f"{counts}; KTO works best with both kinds")
    elif not 1 <= good / bad <= 4 / 3:  # Equation 8 of the KTO paper.
        found.append(
            f"{counts}, whose weighted ratio of {good / bad:.3g} should be between 1 and 1.33; "
            f"pass --desirable-weight {7 / 6 * bad / examples.good:.3g}"
        )
    return found
