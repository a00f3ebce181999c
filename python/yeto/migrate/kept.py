# SPDX-License-Identifier: Apache-2.0
"""What a stored training keeps of its release's defaults. src/yeto/migrate has the table."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from yeto._core.flags import kept_flags

# For the recipes that are written today. One without a version would count as version 1, and
# one without `column_rules` has judged its columns by name.
RECIPE_MARK = {"recipe_version": "5", "column_rules": "2"}


def kept_options(recipe: Mapping[str, Any]) -> dict[str, Any]:
    """The attributes of `Options` that continue the training of a snapshot's or result's recipe."""
    switches = {"true": True, "false": False}
    kept: dict[str, Any] = {}
    for flag, text in kept_flags(json.dumps(recipe)).items():
        value = [text] if flag == "upgraded" else 0 if text == "0" else switches.get(text, text)
        kept[flag.replace("-", "_")] = value
    if "upgraded" in kept and recipe.get("training_mode") == "rl":
        names = "inner_lr", "warmup_steps", "rl_max_policy_age"
        kept |= {name: recipe[name] for name in names if name in recipe}
    return kept


def kept_algorithm(upgraded: Sequence[str] | None) -> dict[str, Any]:
    """The defaults of an RL algorithm that a run with this --upgraded had."""
    if "recipe=2" not in (upgraded or ()):
        return {}
    return {"gae_lambda": 0.95, "dual_clip": 0.0, "kl_clamp": 0.0, "gspo_per_token": False}


def has_own_rules(upgraded: Sequence[str] | None) -> bool:
    """Whether the run's tensors were chosen without regard to another trainer's conventions."""
    return any(value.startswith("recipe=") for value in upgraded or ())


def judges_columns_by_name(upgraded: Sequence[str] | None) -> bool:
    """Whether the run was started before the values of unused columns counted."""
    return "columns=names" in (upgraded or ())


def kept_value(upgraded: Sequence[str] | None, name: str, otherwise: str) -> str:
    """The value of NAME=VALUE in --upgraded, such as that of a removed flag."""
    values = (value.partition("=") for value in upgraded or ())
    return next((text for key, _, text in values if key == name), otherwise)


def extra_tokens(upgraded: Sequence[str] | None) -> int:
    """How many more tokens the share of the data that a run had trained has under today's rules."""
    return int(kept_value(upgraded, "tokens", "0"))


def comparable_recipe(
    saved: Mapping[str, Any], now: Mapping[str, Any], upgraded: Sequence[str] | None
) -> dict[str, Any]:
    """A snapshot's recipe without what cannot be compared with that of the resumed run."""
    # Only values that the user had given were recorded for these.
    fields = ["batch_examples", "lora_expert_r", "resolution"]
    fields += ["nf4_experts"] * has_own_rules(upgraded)
    dropped = [field for field in fields if saved.get(field) is None]
    if f"data={saved.get('data')}:{now.get('data')}" in (upgraded or ()):
        dropped += ["data", "overlong"]
    return dict(saved) | {field: now.get(field) for field in dropped}


def upgrade_state(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """A snapshot's state.json. Up to release 0.3.0, the agenda was only the evaluator's, and
    up to 0.7.0 the window of metrics counted sequences."""
    if window := state.get("window"):
        state = {**state, "window": {key: window[key] for key in window if key != "sequences"}}
    return {"agenda": {"evaluator": state["judge"]}, **state} if "judge" in state else state
