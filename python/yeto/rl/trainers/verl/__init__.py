# SPDX-License-Identifier: Apache-2.0
"""--rl-backend verl: Yeto's flags as Hydra overrides of verl's configuration. This imports neither
PyTorch nor verl."""

import re
from dataclasses import replace
from typing import Any

from yeto.engines.settings import device_of
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.trainers.choice import choose_backend

_TOKEN_BUDGET = "data.max_token_len_per_gpu"
_TRANSFORMER = "engine.override_transformer_config"
_ATTENTION = {"sdpa": "sdpa", "flash-attn-2": "flash_attention_2", "flex": "flex_attention"}
# Megatron-Bridge adapts the parts of a fused layer only together.
_LORA_MODULES: tuple[dict[str, str], ...] = (
    {"q_proj": "linear_q", "k_proj": "linear_k", "v_proj": "linear_v"},
    {"o_proj": "linear_proj"},
    {"gate_proj": "linear_fc1_gate", "up_proj": "linear_fc1_up"},
    {"down_proj": "linear_fc2"},
)
# Keys that Yeto does not set, but that would change what it relies on, or have no effect.
_RESERVED = re.compile(
    r"optim\.(?!override_optimizer_config\.(adam_eps|eps|fused|foreach)$).*"
    r"|model\.(lora.*|target_.*|exclude_modules|mtp.*|.*_path|custom_chat_template|model_type)"
    r"|model\.(override_config.*|load_tokenizer)"
    r"|engine\.(.*offload.*|qat.*|router_replay.*|forward_only|use_megatron_fsdp|.*dtype|seed)"
    r"|engine\.(.*dist_c.*|dynamic_context_parallel|use_remove_padding|use_fused_kernels)"
    r"|engine\.(use_dynamic_bsz|.*_per_gpu|override_ddp_config\.overlap_param_gather)"
    rf"|{_TRANSFORMER}\.(.*_model_parallel_size|calculate_per_token_loss|bf16|fp16|params_dtype)"
    r"|.*\._target_"
)


def hydra_value(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{','.join(map(hydra_value, value))}]"
    if isinstance(value, str) and not re.fullmatch(r"[A-Za-z/][\w/.-]*", value, re.ASCII):
        return "'" + value.replace("'", r"\'").replace("${", r"\${") + "'"
    return "null" if value is None else str(value).lower() if type(value) is bool else str(value)


def command_line(options: Options, base: BaseFolder, island_backend: str) -> list[str]:
    """A key that verl's files lack starts with +. The user's arguments come last."""
    choose_backend(replace(options, rl_backend="verl", island_backend=island_backend), base)
    on_cpu = device_of(options) == "cpu"
    bf16 = options.dtype == "bf16" or (options.dtype == "auto" and not on_cpu)
    # Neither engine can repeat a step that ran out of memory, so `auto` saves it from the start.
    checkpointing = {"on": True, "off": False}.get(options.gradient_checkpointing, not on_cpu)
    fixed = {
        "engine": island_backend,
        "optim": island_backend,
        "model.path": str(base.path),
        "model.trust_remote_code": base.code,
        "model.use_remove_padding": options.packing != "off",
        "model.enable_gradient_checkpointing": checkpointing,
        "engine.seed": options.seed % 2**32,
        "optim.lr": options.inner_lr,
        "optim.total_training_steps": 1,  # verl's schedule is not used.
        "optim.betas": options.betas,
        "optim.weight_decay": options.weight_decay,
        "optim.clip_grad": options.clip,
        "data.use_dynamic_bsz": options.micro_batch_size is None,
        "data.micro_batch_size_per_gpu": options.micro_batch_size,
    }
    defaults: dict[str, Any] = {_TOKEN_BUDGET: max(options.seq_len, 4096)}
    if island_backend == "fsdp":
        fixed |= _fsdp(options, bf16)
    else:
        fixed |= _megatron(options, base, checkpointing)
        # Expert parallelism then needs no more devices than tensor parallelism.
        defaults["engine.expert_tensor_parallel_size"] = 1
        # Unfused, every layer would read the rows' ends on the host.
        if not any("apply_rope_fusion" in one for one in options.rl_backend_arg or ()):
            defaults[f"+{_TRANSFORMER}.apply_rope_fusion"] = not on_cpu
    for argument in options.rl_backend_arg or ():
        _check_argument(argument, {key.lstrip("+"): value for key, value in fixed.items()})
    ours = [f"{key}={hydra_value(value)}" for key, value in (defaults | fixed).items()]
    return [*ours, *(options.rl_backend_arg or ())]


def _fsdp(options: Options, bf16: bool) -> dict[str, Any]:
    attention = _ATTENTION.get(options.attention_backend, "sdpa")
    return {
        "engine.strategy": "fsdp2",
        "engine.model_dtype": "fp32",
        "+engine.mixed_precision.param_dtype": "bf16" if bf16 else "fp32",
        "+engine.mixed_precision.reduce_dtype": "fp32",
        "engine.full_determinism": bool(options.deterministic),
        "+model.override_config.attn_implementation": attention,
        "model.lora_rank": options.lora_r if options.tuning == "lora" else 0,
        "model.lora_alpha": options.lora_alpha,
    }


def _megatron(options: Options, base: BaseFolder, checkpointing: bool) -> dict[str, Any]:
    found = {
        "engine.dtype": "bfloat16",
        "engine.tensor_model_parallel_size": options.tensor_parallel,
        "engine.pipeline_model_parallel_size": options.pipeline_parallel,
        "engine.expert_model_parallel_size": options.expert_parallel,
        "engine.use_distributed_optimizer": True,
        "+engine.override_ddp_config.check_for_nan_in_grad": False,  # Yeto skips such a step.
        "+engine.override_ddp_config.grad_reduce_in_fp32": True,
        f"+{_TRANSFORMER}.attention_dropout": 0.0,
        f"+{_TRANSFORMER}.hidden_dropout": 0.0,
        f"+{_TRANSFORMER}.deterministic_mode": bool(options.deterministic),
        f"{_TRANSFORMER}.recompute_granularity": "full" if checkpointing else None,
        f"{_TRANSFORMER}.recompute_method": "uniform" if checkpointing else None,
        f"{_TRANSFORMER}.recompute_num_layers": 1 if checkpointing else None,
        # verl does not hand optim.betas on to Megatron.
        "+optim.override_optimizer_config.adam_beta1": options.betas[0],
        "+optim.override_optimizer_config.adam_beta2": options.betas[1],
    }
    if options.attention_backend != "auto":
        found[f"{_TRANSFORMER}.attention_backend"] = "flash"
    if options.tuning == "lora":
        found["model.lora.type"] = "canonical_lora"  # As in PEFT, q, k and v each have an adapter.
        found["model.lora.rank"] = options.lora_r
        found["model.lora.alpha"] = options.lora_alpha
        found["model.lora.target_modules"] = _lora_modules(options.lora_targets, base.config)
    return found


def _lora_modules(flag: str, config: dict[str, Any]) -> list[str]:
    dense = config["model_type"] != "qwen3_moe"
    groups = _LORA_MODULES if dense and flag != "attention" else _LORA_MODULES[:2]
    if flag not in ("auto", "all-linear", "attention"):
        named = set(flag.split(","))
        groups = tuple(group for group in groups if group.keys() <= named)
        if named != {name for group in groups for name in group}:
            what = f"verl with megatron does not support --lora-targets {flag}"
            hint = (
                "use auto or attention, or combine q_proj,k_proj,v_proj and o_proj, and in a dense "
                "model gate_proj,up_proj and down_proj"
            )
            raise YetoError("E_CONFLICT", what, hint=hint)
    return [name for group in groups for name in group.values()]


def _check_argument(argument: str, fixed: dict[str, Any]) -> None:
    flag = f"--rl-backend-arg {argument}"
    match = re.fullmatch(r"(\+{0,2}|~)(\w+(?:\.\w+)*)(?:=(.*))?", argument, re.ASCII | re.DOTALL)
    if match is None or (match[3] is None and match[1] != "~"):
        hint = "for example engine.forward_prefetch=true"
        raise YetoError("E_TYPE", f"{flag} is not of the form key=value", hint=hint)
    operator, key, value = match.groups()
    if key in fixed and operator in ("", "++") and _same(value, hydra_value(fixed[key])):
        return
    remove = "remove it, and use Yeto's flag if there is one"
    for ours in fixed:  # One without a dot chooses a file, whose keys stay open.
        if f"{ours}.".startswith(f"{key}.") or ("." in ours and key.startswith(f"{ours}.")):
            what = f"{flag} contradicts {ours}={hydra_value(fixed[ours])}, which Yeto sets"
            raise YetoError("E_CONFLICT", what, hint=remove)
    if not key.startswith(("model.", "engine.", "optim.")) and key != _TOKEN_BUDGET:
        what = f"{flag} would have no effect, since Yeto uses only verl's training worker"
        hint = f"use keys under model., engine. or optim., or {_TOKEN_BUDGET}"
        raise YetoError("E_CONFLICT", what, hint=hint)
    flash = fixed.get("model.override_config.attn_implementation") == "flash_attention_2"
    if key == "engine.ulysses_sequence_parallel_size" and value not in ("1", None) and not flash:
        what = f"{flag} needs FlashAttention; without it, each rank attends only to its own tokens"
        hint = "add --attention-backend flash-attn-2, and a --rl-trainer-python that has flash-attn"
        raise YetoError("E_CONFLICT", what, hint=hint)
    if _RESERVED.fullmatch(key):
        raise YetoError("E_CONFLICT", f"{flag} changes something that Yeto controls", hint=remove)


def _same(value: str, ours: str) -> bool:
    return value == ours or (ours in ("true", "false", "null") and value.lower() == ours)
