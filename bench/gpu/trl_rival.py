# SPDX-License-Identifier: Apache-2.0
"""TRL with Liger's kernels. On a CPU it is plain TRL."""

from __future__ import annotations

import sys
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AttentionInterface, AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

from bench.gpu import attention
from bench.gpu.jobs import LORA_ALPHA, LORA_RANK
from bench.gpu.rival import Rival, UnsupportedError, lora_targets

_ATTENTION = "pytorch_varlen"


class Trl(Rival):
    def load(self, tokens_max: int) -> tuple[Any, Any]:
        needs_delta_rule = self.job.is_hybrid and self.arm.on_gpu
        if needs_delta_rule:
            _check_delta_rule()
        # By default, Transformers would download kernels from the Hub.
        options = self._model_options() | {"use_kernels": False}
        model = AutoModelForCausalLM.from_pretrained(self.arm.model, **options)
        if needs_delta_rule:
            sys.modules[type(model).__module__].causal_conv1d_fn = _packed_convolution
        if self.job.tuning != "full":
            experts = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
            config = LoraConfig(
                r=LORA_RANK, lora_alpha=LORA_ALPHA, task_type="CAUSAL_LM",
                target_modules=lora_targets(self.job),
                target_parameters=experts if self.job.has_experts else None,
            )  # fmt: skip
            # With a float32 adapter, PEFT would cast the input of every layer.
            model = get_peft_model(model, config, autocast_adapter_dtype=False)
        return model, AutoTokenizer.from_pretrained(self.arm.model)

    def _model_options(self) -> dict[str, Any]:
        if not self.arm.on_gpu:
            return {"dtype": torch.float32}
        AttentionInterface.register(_ATTENTION, attention.for_transformers)
        options = {
            "dtype": torch.bfloat16,
            "device_map": {"": 0},
            "attn_implementation": _ATTENTION,
        }
        if self.job.has_experts:
            options["experts_implementation"] = "grouped_mm"
        if self.job.tuning == "qlora":
            options["quantization_config"] = BitsAndBytesConfig(
                load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True,
                bnb_4bit_compute_dtype=torch.bfloat16,
            )  # fmt: skip
        return options

    def trainer_options(self, tokens_max: int) -> dict[str, Any]:
        job, on_gpu = self.job, self.arm.on_gpu
        options = {
            "gradient_checkpointing": job.memory_limit_gb is not None,
            "max_length": None,
            "pad_to_multiple_of": 16,  # Triton compiles a kernel again for other lengths.
            "use_liger_kernel": on_gpu,
        }
        if on_gpu and job.has_experts:  # Liger's experts would bypass their adapter.
            options["liger_kernel_config"] = {"swiglu": False}
        if not job.is_dpo:  # Without its kernels, the hybrid model would mix packed rows.
            options["padding_free"] = on_gpu or not job.is_hybrid
        return options


def _check_delta_rule() -> None:
    """Transformers' plain delta rule is many times slower, so timing it would flatter Yeto."""
    shape = 1, 128, 4, 128
    query, key, value = (torch.randn(shape, device="cuda").bfloat16() for _ in range(3))
    rate = torch.rand(shape[:3], device="cuda")
    try:
        from fla.ops.gated_delta_rule import chunk_gated_delta_rule

        out, _ = chunk_gated_delta_rule(
            query.requires_grad_(), key, value, -rate, rate.bfloat16(), use_qk_l2norm_in_kernel=True
        )
        out.sum().backward()
    except (ImportError, RuntimeError) as error:
        reason = str(error).splitlines()[0]
        raise UnsupportedError(
            f"flash-linear-attention has no delta rule here: {reason}"
        ) from error


def _packed_convolution(
    hidden: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None, **options: Any
) -> torch.Tensor:
    """Stands in for the package causal-conv1d. `hidden` is [rows, channels, tokens]."""
    from fla.modules.causal_conv1d import causal_conv1d

    out, _ = causal_conv1d(
        hidden.transpose(1, 2).contiguous(), weight, bias, activation=options.get("activation"),
        cu_seqlens=options.get("cu_seq_lens_q"),
    )  # fmt: skip
    return out.transpose(1, 2)


RIVAL = Trl
