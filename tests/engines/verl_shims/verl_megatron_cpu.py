# SPDX-License-Identifier: Apache-2.0
"""Makes mbridge build Megatron's own layers, since it expects those of Transformer Engine."""

import re
import runpy
from pathlib import Path
from types import SimpleNamespace

from mbridge.core import llm_bridge
from mbridge.core.bridge import Bridge
from mbridge.core.util import unwrap_model

_block_spec, _config = llm_bridge.get_gpt_decoder_block_spec, llm_bridge.TransformerConfig
_load = Bridge.load_weights


def _local_spec(config, use_transformer_engine, vp_stage=None):
    return _block_spec(config, False, normalization="RMSNorm", vp_stage=vp_stage)


def _unfused_config(**values):
    unfused = dict.fromkeys(("moe_grouped_gemm", "persist_layer_norm"), False)
    return _config(**values | unfused)


def _with_te_names(model):
    """What `load_weights` needs of a model, with the names of Transformer Engine's layers."""
    state = {}
    for name, tensor in model.state_dict().items():
        name = name.replace("input_layernorm.", "self_attention.linear_qkv.layer_norm_")
        if not model.config.num_moe_experts:
            name = name.replace("pre_mlp_layernorm.", "mlp.linear_fc1.layer_norm_")
        state[re.sub(r"local_experts\.(\d+)\.(.*)", r"\2\1", name)] = tensor
    return SimpleNamespace(decoder=model.decoder, state_dict=lambda: state)


def _load_weights(self, models, path):
    _load(self, [_with_te_names(unwrap_model(model)) for model in models], path)


runpy.run_path(str(Path(__file__).parent.parent / "megatron_cpu.py"))["apply"]()
llm_bridge.get_gpt_decoder_block_spec = _local_spec
llm_bridge.LLMBridge.TransformerConfigClass = staticmethod(_unfused_config)
Bridge.load_weights = _load_weights
