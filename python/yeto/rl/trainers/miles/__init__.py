# SPDX-License-Identifier: Apache-2.0
"""--rl-backend miles: Miles' command line. This imports neither PyTorch nor Miles."""

from dataclasses import replace

from yeto.engines.settings import device_of
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.rl.algorithms import load_spec
from yeto.rl.trainers.choice import choose_backend
from yeto.rl.trainers.miles.megatron_options import megatron_options
from yeto.rl.trainers.miles.passthrough import Values, words_with_extras

_ATTENTION = {"flash-attn-2": "flash_attention_2", "flex": "flex_attention"}
_PASS_TOKENS_MIN = 2048


def command_line(options: Options, base: BaseFolder, island_backend: str) -> list[str]:
    """`options.ranks` counts the trainer's devices on all nodes."""
    trusted = replace(options, trust_remote_code=base.code)
    choose_backend(replace(trusted, rl_backend="miles", island_backend=island_backend), base)
    on_cpu = device_of(options) == "cpu"
    checkpointing = options.gradient_checkpointing
    recompute = not on_cpu if checkpointing == "auto" else checkpointing == "on"
    samples = options.rollout_batch_size * options.n_samples_per_prompt
    at_once = options.ranks * (options.micro_batch_size or 1)
    ours: Values = {
        "train-backend": island_backend,
        "hf-checkpoint": base.path,
        "actor-num-nodes": 1,  # The placement group spreads the ranks over the nodes.
        "actor-num-gpus-per-node": options.ranks,
        "distributed-backend": "gloo" if on_cpu else "nccl",
        "debug-train-only": True,  # Yeto generates the samples.
        "disable-rollout-global-dataset": True,
        "num-rollout": options.rl_rounds or 1,
        "rollout-batch-size": options.rollout_batch_size,
        "n-samples-per-prompt": options.n_samples_per_prompt,
        "global-batch-size": -(-samples // at_once) * at_once,
        "micro-batch-size": options.micro_batch_size,
        "use-dynamic-batch-size": not options.micro_batch_size,
        "rollout-temperature": options.rollout_temperature,
        "loss-type": "custom_loss",
        "custom-loss-function-path": f"{__name__}.actor.policy_loss",
        "optimizer": "adam",
        "lr": options.inner_lr,
        "lr-decay-iters": 1,  # Yeto sets the rate of each step.
        "adam-beta1": options.betas[0],
        "adam-beta2": options.betas[1],
        "weight-decay": options.weight_decay,
        "clip-grad": options.clip,
        "seed": options.seed % 2**31,
    }
    if island_backend == "megatron":
        ours |= megatron_options(options, base, recompute, on_cpu)
    else:
        ours |= {
            "ci-test": True,  # Miles 0.0.2 refuses FSDP without it.
            "attn-implementation": _ATTENTION.get(options.attention_backend, "sdpa"),
            "gradient-checkpointing": recompute,
            "ref-load": base.path if load_spec(options).kl_coef else None,
        }
    defaults: Values = {
        "max-tokens-per-gpu": max(options.seq_len, _PASS_TOKENS_MIN),
        "moe-router-dtype": "fp32" if island_backend == "megatron" else None,
        "data-pad-size-multiplier": 8 if on_cpu else 128,
        "distributed-timeout-minutes": 1440,  # The ranks wait while the first loads the model.
    }
    return words_with_extras(ours, defaults, options.rl_backend_arg or ())
