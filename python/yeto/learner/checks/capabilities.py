# SPDX-License-Identifier: Apache-2.0
"""The learner's view of the table of what can be trained, src/yeto/config/capabilities.def."""

import json
import re
from collections.abc import Mapping
from typing import Any

from yeto._core import flags as table
from yeto.errors import YetoError
from yeto.learner.options import Options, flag_texts, parse


def facts_of(options: Options, device: str, config: Mapping[str, Any] | None) -> dict[str, str]:
    """What the rules know of an island. `device` may be "auto", and `config` is config.json."""
    facts = {} if device == "auto" else {"@device": device}
    if options.lora_targets[:3] == "re:" and re.fullmatch(options.lora_targets[3:], "lm_head"):
        facts["@lora-targets"] = "lm_head"
    if config is not None:
        # Python writes NaN and Infinity, which are not JSON. No rule is about such a value.
        plain = json.loads(json.dumps(config), parse_constant=str)
        facts |= table.model_facts(json.dumps(plain)) | {"@ranks": str(options.ranks)}
    return facts


def require(groups: str, options: Options, facts: dict[str, str] | None = None) -> None:
    """Raises YetoError for the first broken rule of these groups."""
    if error := table.broken_rule(groups, _texts(options), facts or {}):
        raise YetoError(error[0], error[1], hint=error[2])


def holds(groups: str, options: Options, facts: dict[str, str] | None = None) -> bool:
    """Whether no rule of these groups is broken."""
    return not table.broken_rule(groups, _texts(options), facts or {})


def overflows_fp16(model_type: str) -> bool:
    """Whether --dtype auto gives this model or pipeline float32 on a GPU without bf16."""
    return bool(table.broken_rule("fp16", {}, {"model.model_type": model_type}))


def trainer_of(options: Options, facts: dict[str, str]) -> tuple[str, str, str]:
    """The RL framework (empty in SFT), the backend, and why `auto` did not take Miles. Raises
    YetoError if they cannot do the job."""
    framework, backend, reason, error = table.choose_trainer(_texts(options), facts)
    if error:
        raise YetoError(error[0], error[1], options.model * (error[0] == "E_MODEL"), error[2])
    return framework, backend, reason


def expert_rank(options: Options, config: Mapping[str, Any] | None = None) -> int:
    """The LoRA rank of each expert, if the model has any, that --lora-expert-r stands for. Where
    the flag leaves the choice to PEFT, only `config`, the model's config.json, can tell it is 0."""
    texts = _texts(options)
    if config is not None and isinstance(options.lora_expert_r, str):
        if not table.peft_adapts_experts(texts, facts_of(options, "auto", config)):
            return 0
    return table.expert_rank(texts)


def limits_of(trainer: str, prefix: str = "") -> dict[str, list[Any]]:
    """The values that a trainer supports, as in `Trainer.supports`, for the flags whose rule is a
    plain list. With the prefix "model.", the same for the keys of config.json."""
    defaults = parse(["--check", "--model=m", "--data=d"])
    limits: dict[str, list[Any]] = {}
    for groups, when, needs, *_ in table.rules():
        applies = trainer in groups.split() and when in ("", "training-mode=sft")
        for condition in needs.split() if applies else ():
            if match := re.fullmatch(rf"!?{prefix}([\w-]+)(?:=(.+))?", condition):
                name = match[1].replace("-", "_")
                if match[2]:
                    values = [int(v) if v.isdigit() else v for v in match[2].split(",")]
                    if getattr(defaults, name, "") is None:  # `auto` in place of a number.
                        values = [None if value == "auto" else value for value in values]
                    limits[name] = [None, *values] if prefix and name != "model_type" else values
                elif condition.startswith("!"):
                    limits[name] = [None, False] if prefix else [getattr(defaults, name)]
    return limits


def _texts(options: Options) -> dict[str, str]:
    return flag_texts(dict(vars(options)))
