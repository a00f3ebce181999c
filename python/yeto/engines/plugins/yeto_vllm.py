# SPDX-License-Identifier: Apache-2.0
"""A vLLM worker extension that replaces the weights of a running model.

This file runs in vLLM's environment, which does not have Yeto. vLLM imports it before it loads the
model. It uses private names, so the lock file pins vLLM's version.
"""

import copy
from typing import Any

import torch
from vllm.lora.punica_wrapper.punica_cpu import PunicaWrapperCPU
from vllm.model_executor.layers import utils, vocab_parallel_embedding
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig
from vllm.model_executor.model_loader import get_model_loader


def _keep_plain_weight(layer: Any, remove_weight: bool) -> None:
    layer.cpu_linear = torch.nn.functional.linear
    if layer.weight.ndim == 3:  # A convolution, whose AVX-512 kernel would read it as repacked.
        vars(torch.cpu)["_is_avx512_bf16_supported"] = lambda: False


# The CPU backend would repack each weight into a copy that no later load reaches.
utils.dispatch_cpu_unquantized_gemm = _keep_plain_weight
vocab_parallel_embedding.dispatch_cpu_unquantized_gemm = _keep_plain_weight
# Experts have no adapter, but --enable-lora would select LoRA kernels for them, which CPUs lack.
FusedMoEConfig.is_lora_enabled = property(lambda _self: False, lambda _self, _value: None)
# Nor has the output head, whose LoRA kernel for CPUs crashes if a batch scores several prompts.
PunicaWrapperCPU.add_lora_logits = lambda _self, logits, *_adapter: logits


def _repack_experts_on_cpu(model: Any) -> None:
    """The CPU kernel reads packed weights, but vLLM packs them only when it builds the kernel."""
    for layer in model.modules():
        if hasattr(layer, "w13_weight") and layer.w13_weight.is_cpu:
            layer.quant_method.moe_kernel = None


class WeightLoader:
    def yeto_load(self: Any, folder: str) -> None:
        """Copies a Transformers checkpoint into the parameters. vLLM's own `reload_weights`
        reports success but leaves a tied output head at its old values."""
        config = copy.copy(self.vllm_config.model_config)
        config.model = folder
        model = self.model_runner.get_model()
        weights = get_model_loader(self.vllm_config.load_config).get_all_weights(config, model)
        with torch.no_grad():
            if config.is_moe or config.use_mla:  # Their kernels use rearranged weights.
                _repack_experts_on_cpu(model)
                self.reload_weights(weights_iterator=weights)  # This makes room on the GPU.
            else:
                model.load_weights(weights)
