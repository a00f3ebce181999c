# SPDX-License-Identifier: Apache-2.0
"""The tiny pipelines as single-file checkpoints, under the names that their makers use."""

import re

import torch
from safetensors.torch import save_file

KINDS = {"resnets": 0, "attentions": 1}
UNET = {
    r"(resnets\.\d)\.norm1": r"\1.in_layers.0", r"(resnets\.\d)\.norm2": r"\1.out_layers.0",
    "conv1": "in_layers.2", "conv2": "out_layers.3", "time_emb_proj": "emb_layers.1",
    "conv_shortcut": "skip_connection", "conv_in": "input_blocks.0.0", "conv_norm_out": "out.0",
    "conv_out": "out.2", "time_embedding": "time_embed", "add_embedding": "label_emb.0",
    "linear_1": "0", "linear_2": "2", "down_blocks.0.downsamplers.0.conv": "input_blocks.3.0.op",
    "up_blocks.0.upsamplers.0": "output_blocks.2.2",
    r"down_blocks.(\d).(\w+).(\d)":
        lambda m: f"input_blocks.{3 * int(m[1]) + int(m[3]) + 1}.{KINDS[m[2]]}",
    r"up_blocks.(\d).(\w+).(\d)":
        lambda m: f"output_blocks.{3 * int(m[1]) + int(m[3])}.{KINDS[m[2]]}",
    r"mid_block.(\w+).(\d)": lambda m: f"middle_block.{2 * int(m[2]) + KINDS[m[1]]}",
}  # fmt: skip
VAE = {
    r"mid_block.resnets.(\d)": lambda m: f"mid.block_{int(m[1]) + 1}", "resnets": "block",
    "mid_block.attentions.0": "mid.attn_1", "group_norm": "norm", "to_out.0": "proj_out",
    "to_": "", "down_blocks": "down", r"up_blocks.(\d)": lambda m: f"up.{3 - int(m[1])}",
    "samplers.0": "sample", "conv_norm_out": "norm_out",
}  # fmt: skip
OPEN_CLIP = {
    "text_model.": "", "embeddings.position_embedding.weight": "positional_embedding",
    r"embeddings\.": "", "final_layer_norm": "ln_final", "encoder.layers": "transformer.resblocks",
    "layer_norm": "ln_", "fc1": "c_fc", "fc2": "c_proj", "self_attn": "attn",
    r"[qkv]_proj\.": "in_proj_", "text_projection.weight": "text_projection",
}  # fmt: skip
WAN = {
    "condition_embedder.": "", "embedder.linear_1": "embedding.0", "to_out.0": "o", "to_": "",
    "embedder.linear_2": "embedding.2", "time_proj": "time_projection.1", "attn1": "self_attn",
    "attn2": "cross_attn", "^scale_shift_table": "head.modulation", "norm2": "norm3",
    "scale_shift_table": "modulation", "proj_out": "head.head", "net.0.proj": "0", "net.2": "2",
}  # fmt: skip
Z_IMAGE = {r"all_(\w+).2-1": r"\1", "to_[qkv]": "qkv", "to_out.0": "out", "norm_([qk])": r"\1_norm"}
LTX = {"proj_in": "patchify_proj", r"^time_embed": "adaln_single", "norm_([qk])": r"\1_norm"}
KREA2 = {
    "^img_in": "first", "time_embed.linear_1": "tmlp.0", "time_embed.linear_2": "tmlp.2",
    "time_mod_proj": "tproj.1", "txt_in.norm.weight": "txtmlp.0.scale", "^transformer_": "",
    "txt_in.linear_1": "txtmlp.1", "txt_in.linear_2": "txtmlp.3", "text_fusion": "txtfusion",
    "final_layer.scale_shift_table": "last.modulation.lin", "final_layer": "last",
    "last.norm.weight": "last.norm.scale", "to_gate": "gate", "to_out.0": "wo", "to_": "w",
    r"norm_([qk]).weight": r"qknorm.\1norm.scale", r"\.ff\.": ".mlp.",
    "norm1.weight": "prenorm.scale", "norm2.weight": "postnorm.scale",
    "scale_shift_table": "mod.lin",
}  # fmt: skip
FLUX = {
    r"time_text_embed\.timestep_embedder": "time_in", "time_text_embed.text_embedder": "vector_in",
    "time_text_embed.guidance_embedder": "guidance_in", "linear_1": "in_layer",
    "linear_2": "out_layer", "context_embedder": "txt_in", "x_embedder": "img_in",
    "^proj_out": "final_layer.linear", "norm_out.linear": "final_layer.adaLN_modulation.1",
    "single_transformer": "single", "^transformer": "double", r"norm\.linear": "modulation.lin",
    r"(single_blocks\.\d)\.(attn.to_[qkv]|proj_mlp)": r"\1.linear1", "proj_out": "linear2",
    r"(single_blocks\.\d)\.attn": r"\1", "norm1.linear": "img_mod.lin",
    "norm1_context.linear": "txt_mod.lin", "attn.add_._proj": "txt_attn.qkv",
    "attn.to_add_out": "txt_attn.proj", "attn.norm_added": "txt_attn.norm", r"\.attn": ".img_attn",
    "to_[qkv]": "qkv", "to_out.0": "proj", "norm_q.weight": "norm.query_norm.scale",
    "norm_k.weight": "norm.key_norm.scale", "ff.net": "img_mlp", "ff_context.net": "txt_mlp",
    r"mlp\.0\.proj": "mlp.0",
}  # fmt: skip


def renamed_state(model, rules, prefix=""):
    """Tensors that get the same name are fused, in the order queries, keys, values, others."""

    def order(name):
        return re.sub(r"(?<=[._])q(?=[._])", "a", name)

    parts, state = {}, model.state_dict()
    for old in sorted(state, key=order):
        name = old
        for pattern, replacement in rules.items():
            name = re.sub(pattern, replacement, name)
        parts.setdefault(prefix + name, []).append(state[old])
    return {name: torch.cat(tensors) for name, tensors in parts.items()}


def sdxl_checkpoint(pipe):
    clip, open_clip = "conditioner.embedders.0.transformer.", "conditioner.embedders.1.model."
    out = renamed_state(pipe.unet, UNET, "model.diffusion_model.")
    out |= renamed_state(pipe.vae, VAE, "first_stage_model.")
    out |= renamed_state(pipe.text_encoder, {"^(text_model.)?": "text_model."}, clip)
    out |= renamed_state(pipe.text_encoder_2, OPEN_CLIP, open_clip)
    out[f"{open_clip}text_projection"] = out[f"{open_clip}text_projection"].T
    out[f"{open_clip}logit_scale"] = torch.tensor(4.6)
    out[f"{clip}text_model.embeddings.position_ids"] = torch.arange(77)[None]
    convolutions = (name for name in out if "attn_1" in name and out[name].ndim == 2)
    return out | {name: out[name][:, :, None, None] for name in convolutions}


def fine_tuned(pipe):
    """With other weights than those of its base, in every component."""
    for part in pipe.components.values():
        for one in part.parameters() if isinstance(part, torch.nn.Module) else ():
            one.data += 0.01 * torch.randn_like(one)
    return pipe


def scaled_fp8(state, leaf="scale_weight", by_row=False):
    out = state | {"scaled_fp8": torch.zeros(2, dtype=torch.float8_e4m3fn)}
    for name, value in state.items():
        if value.ndim == 2 and re.search(r"\.\d\..*weight$", name):
            scale = (value.abs().amax(1, keepdim=True) if by_row else value.abs().max()) / 448
            out[name] = (value / scale).to(torch.float8_e4m3fn)
            out[name.removesuffix("weight") + leaf] = scale
    return out


def write_tensors(path, tensors, **metadata):
    copies = {name: one.contiguous().clone() for name, one in tensors.items()}
    save_file(copies, path, {"format": "pt", **metadata})
    return path
