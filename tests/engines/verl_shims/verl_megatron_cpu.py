# SPDX-License-Identifier: Apache-2.0
"""Makes mbridge build Megatron's own layers, since it expects those of Transformer Engine."""

import re
import runpy
from pathlib import Path

from mbridge.core import llm_bridge
from mbridge.core.bridge import Bridge

_block_spec, _config = llm_bridge.get_gpt_decoder_block_spec, llm_bridge.TransformerConfig
_global_names = Bridge._weight_name_mapping_mcore_local_to_global


def _local_spec(config, use_transformer_engine, vp_stage=None):
    return _block_spec(config, False, normalization="RMSNorm", vp_stage=vp_stage)


def _unfused_config(**values):
    unfused = dict.fromkeys(("moe_grouped_gemm", "persist_layer_norm"), False)
    return _config(**values | unfused)


def _te_names(self, model, consider_ep=True):
    names = _global_names(self, model, consider_ep=False)
    experts = self.config.num_moe_experts
    first = self.mpu.ep_rank * experts // self.mpu.ep_size if experts else 0
    for own, name in names.items():
        name = name.replace("input_layernorm.", "self_attention.linear_qkv.layer_norm_")
        if not experts:
            name = name.replace("pre_mlp_layernorm.", "mlp.linear_fc1.layer_norm_")
        expert = r"local_experts\.(\d+)\.(.*)"
        names[own] = re.sub(expert, lambda found: f"{found[2]}{first + int(found[1])}", name)
    return names


runpy.run_path(str(Path(__file__).parent.parent / "megatron_cpu.py"))["apply"]()
llm_bridge.get_gpt_decoder_block_spec = _local_spec
llm_bridge.LLMBridge.TransformerConfigClass = staticmethod(_unfused_config)
Bridge._weight_name_mapping_mcore_local_to_global = _te_names
