# SPDX-License-Identifier: Apache-2.0
"""The flags that a resumed island, and all islands of a run, must agree on."""

import json
import re
from typing import Any

from yeto._core.flags import kind_of
from yeto.errors import YetoError
from yeto.learner.exchange.mode import ExchangeMode
from yeto.learner.options import FLAGS, Options

_DIGEST_PAIR = re.compile("([0-9a-f]{64})=([0-9a-f]{64})")
_SHAPING = [flag for flag in FLAGS if flag.shapes_snapshot and not flag.builds_token_cache]
RECIPE = tuple(flag.name for flag in _SHAPING if kind_of("sft", "").has(flag.name))


def _before_repair(options: Options, facts: dict[str, str]) -> dict[str, str]:
    """A run that resumes on a repaired model keeps the digests that it began with."""
    before = {}
    for pair in options.repaired_digest or ():
        if not (digests := _DIGEST_PAIR.fullmatch(pair)):
            what = f"--repaired-digest {pair} is not NOW=BEFORE"
            raise YetoError("E_TYPE", what, hint="give two SHA-256 digests of 64 hex digits")
        before[digests[1]] = digests[2]
    return facts | {
        name: before[facts[name]] for name in ("base", "tokenizer") if facts.get(name) in before
    }


def recipe(options: Options, facts: dict[str, str]) -> dict[str, Any]:
    """What a resumed island must have in common with its snapshot. `facts` holds digests, one of
    which covers the flags of the token cache."""
    facts = _before_repair(options, facts)
    values = {flag.name: getattr(options, flag.name) for flag in _SHAPING if options.records(flag)}
    # JSON gives a tuple back as a list.
    return {name: list(v) if isinstance(v, tuple) else v for name, v in values.items()} | facts


def contract(options: Options, facts: dict[str, str]) -> dict[str, str]:
    """What all islands of a run must have in common, by name; `facts` holds the digests.

    Checkpoints store digests of these texts, so their keys and format must stay as they are.
    """
    facts = _before_repair(options, facts)
    names = [flag.name for flag in FLAGS if flag.role == "contract" and flag.name != "seq_len"]
    recipe = {name.removeprefix("lora_"): getattr(options, name) for name in names}
    recipe |= {"targets": facts["targets"], "mixture": facts["mixture"]}
    flags = [flag for flag in _SHAPING if flag.name not in RECIPE and options.records(flag)]
    own = {flag.name: getattr(options, flag.name) for flag in flags}
    has_optimizer_state = options.exchange_mode is not ExchangeMode.WEIGHTS
    return {
        "base-model": facts["base"],
        "tokenizer": facts["tokenizer"],
        "recipe": json.dumps(recipe, sort_keys=True),
        "data": facts["data"],
        "seq-len": str(options.seq_len),
        "loss": options.kind.objective or json.dumps(own, sort_keys=True),
        # The syncer's checkpoint holds the state of this optimizer.
        **({"optimizer": options.optimizer} if has_optimizer_state else {}),
    }
