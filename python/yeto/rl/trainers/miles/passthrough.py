# SPDX-License-Identifier: Apache-2.0
"""Adds --rl-backend-arg to Miles' command line, and refuses what contradicts Yeto."""

import re
import shlex
from collections.abc import Iterable, Sequence

from yeto.errors import YetoError

# Options by name without dashes. True is a switch; None and False are left out, but still reserved.
Values = dict[str, object]

# Besides the options that Yeto sets, it owns every option that has one of these words.
_RESERVED = {
    "Yeto generates and scores the samples": (
        "rollout rollouts sglang router colocate eval prompt reward rewards rm session tito async "
        "sampling generate update-weight update-weights replay ft fault indep-dp true-on-policy "
        "chat-template data-source"
    ),
    "Yeto's algorithm flags decide the loss": (
        "loss kl clip entropy tis opd opsm advantage advantages gamma lambd critic grpo mtp "
        "old-actor dropout jitter capacity-factor"
    ),
    "Yeto's flags decide the optimizer and the precision": (
        "lr warmup weight-decay optimizer offload-train fp16 bf16 fp8 fp4 fp32-master "
        "param-gather grad-reduce deterministic epoch batch-size nan"
    ),
    "Yeto's flags decide the model and its layout": (
        "lora exclude-modules parallel-size virtual allgather-cp qkv-format megatron-to-hf spec "
        "megatron-fsdp torch-fsdp2 grouped-gemm shared-expert layer-freq vocab rope rotary "
        "layernorm layernorm-1p norm-epsilon multi-latent window checkpoint-activations"
    ),
    "Yeto saves and loads the state": "save load ckpt pretrained-checkpoint",
    "it can replace any other option": "config yaml debug ci",
}
_ALLOWED = {"moe-router-dtype"}
_NEGATION = re.compile(r"^(no|disable|enable|use)-")


def words_with_extras(ours: Values, defaults: Values, extras: Sequence[str]) -> list[str]:
    """The command line. `extras` may override `defaults`, but not `ours`."""
    try:
        added = [word for extra in extras for word in shlex.split(extra)]
    except ValueError as error:
        raise YetoError("E_TYPE", f"--rl-backend-arg cannot be read: {error}") from None
    for place, word in enumerate(added):
        if option := re.match(r"--(\w[\w-]*)(=|$)", word):
            if reason := _conflict(option[1].replace("_", "-"), ours):
                what = f"--rl-backend-arg cannot set Miles' --{option[1]}: {reason}"
                raise YetoError("E_CONFLICT", what, hint="remove it, or use Yeto's own flag")
        elif place == 0 or re.match(r"-[^\d.]", word):
            what = f"--rl-backend-arg {word!r} is not an option of Miles"
            raise YetoError("E_TYPE", what, hint="write --rl-backend-arg=--name=value")
    return [
        f"--{name}" if value is True else f"--{name}={value}"
        for name, value in (ours | defaults).items()
        if value is not None and value is not False
    ] + added


def _conflict(name: str, ours: Iterable[str]) -> str | None:
    """Miles also takes any unambiguous beginning of a name."""
    bare = _NEGATION.sub("", name)
    for own in ours:
        if own.startswith(name) or _NEGATION.sub("", own).startswith(bare):
            return f"Yeto sets --{own}"
    for reason, words in _RESERVED.items():
        for word in words.split():
            if name not in _ALLOWED and (f"-{word}-" in f"-{name}-" or word.startswith(bare)):
                return reason
    return None
