# SPDX-License-Identifier: Apache-2.0
"""Folders of models with their published sizes. The weights are sparse files of zeros."""

import json
import shutil
import struct

from shared.real_sizes import PUBLISHED, decoder

_SHARD_BYTES = 5e9
_FLUX_LATENTS = {
    "latent_channels": 16, "scaling_factor": 0.36, "shift_factor": 0.11,
    "use_quant_conv": False, "use_post_quant_conv": False,
}  # fmt: skip
LANGUAGE_MODELS = dict(PUBLISHED)
_QWEN3_5 = LANGUAGE_MODELS["qwen3.5-9b"]
LANGUAGE_MODELS |= {  # For quick trials.
    "qwen3-2-layers": LANGUAGE_MODELS["qwen3-8b"] | {"num_hidden_layers": 2},
    "qwen3-4-layers": LANGUAGE_MODELS["qwen3-8b"] | {"num_hidden_layers": 4},
    "qwen3-moe-4-layers": LANGUAGE_MODELS["qwen3-30b-a3b"] | {"num_hidden_layers": 4},
    "qwen3-moe-2-layers": LANGUAGE_MODELS["qwen3-30b-a3b"] | {"num_hidden_layers": 2},
    "gemma3-2-layers": decoder("gemma3_text", 2, 3840, 15360, 16, 8, 262208, head_dim=256),
    "qwen3.5-4-layers": {
        **_QWEN3_5,
        "text_config": _QWEN3_5["text_config"] | {"num_hidden_layers": 4},
    },
}  # fmt: skip


def _with_long_context(config):
    if "text_config" in config:
        return config | {"text_config": _with_long_context(config["text_config"])}
    return config | {"max_position_embeddings": 1 << 23}


LANGUAGE_MODELS["llama-8b"] = decoder("llama", 32, 4096, 14336, 32, 8, 128256)
# "NAME-long" is the same model without its context limit.
LANGUAGE_MODELS |= {
    f"{name}-long": _with_long_context(one) for name, one in LANGUAGE_MODELS.items()
}


def _write_sparse(folder, stem, tensors):
    shards = [{}]
    end = 0
    for name, tensor in tensors.items():
        if end > _SHARD_BYTES:
            shards.append({})
            end = 0
        dtype, width = ("U8", 1) if tensor.itemsize == 1 else ("BF16", 2)
        begin, end = end, end + width * tensor.numel()
        shards[-1][name] = {"dtype": dtype, "shape": tensor.shape, "data_offsets": [begin, end]}
    files = {}
    for number, shard in enumerate(shards, 1):
        header = json.dumps({"__metadata__": {"format": "pt"}, **shard}).encode()
        header += b" " * (-len(header) % 8)
        path = folder / f"{stem}-{number:05}-of-{len(shards):05}.safetensors"
        with open(path, "wb") as file:
            file.write(struct.pack("<Q", len(header)) + header)
            file.truncate(file.tell() + max(one["data_offsets"][1] for one in shard.values()))
        files |= dict.fromkeys(shard, path.name)
    total = 2 * sum(tensor.numel() for tensor in tensors.values())
    index = {"metadata": {"total_size": total}, "weight_map": files}
    (folder / f"{stem}.safetensors.index.json").write_text(json.dumps(index))


def _write_qwen_processor(folder):
    import transformers as t
    from shared.models.vision_fixtures import _TEMPLATE

    tokenizer = t.AutoTokenizer.from_pretrained(folder)
    tokens = ["<|vision_start|>", "<|image_pad|>", "<|vision_end|>", "<|video_pad|>"]
    tokenizer.add_tokens(tokens, special_tokens=True)
    tokenizer.chat_template = _TEMPLATE.replace("MARKER", "".join(tokens[:3]))
    tokenizer.save_pretrained(folder)
    settings = {"patch_size": 16, "size": {"shortest_edge": 1 << 16, "longest_edge": 1 << 24}}
    (folder / "preprocessor_config.json").write_text(json.dumps(settings))


def _write_language_model(name, folder):
    import torch
    import transformers as t
    from shared.releases import stored_files
    from transformers.core_model_loading import revert_weight_conversion

    config = t.AutoConfig.for_model(**LANGUAGE_MODELS[name], dtype="bfloat16")
    auto = t.AutoModelForImageTextToText if config.sub_configs else t.AutoModelForCausalLM
    with torch.device("meta"):
        model = auto.from_config(config)
    tiny = stored_files("cdee151") / "model"
    shutil.copytree(tiny, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    config.architectures = [type(model).__name__]
    config.save_pretrained(folder)
    if config.sub_configs:
        _write_qwen_processor(folder)
    tensors = revert_weight_conversion(model, model.state_dict())
    if config.model_type == "gpt_oss":
        for key in [key for key in tensors if key.endswith("_proj")]:
            experts, inputs, outputs = tensors.pop(key).shape
            blocks = torch.empty(experts, outputs, inputs // 32, 16, device="meta").byte()
            tensors |= {f"{key}_blocks": blocks, f"{key}_scales": blocks[..., 0]}
    _write_sparse(folder, "model", tensors)


def _sdxl_parts():
    import diffusers as d
    import transformers as t

    unet = d.UNet2DConditionModel(
        sample_size=128, block_out_channels=[320, 640, 1280], attention_head_dim=[5, 10, 20],
        down_block_types=["DownBlock2D", "CrossAttnDownBlock2D", "CrossAttnDownBlock2D"],
        up_block_types=["CrossAttnUpBlock2D", "CrossAttnUpBlock2D", "UpBlock2D"],
        transformer_layers_per_block=[1, 2, 10], cross_attention_dim=2048,
        use_linear_projection=True, addition_embed_type="text_time", addition_time_embed_dim=256,
        projection_class_embeddings_input_dim=2816,
    )  # fmt: skip
    clip = t.CLIPTextConfig(
        hidden_size=1280, intermediate_size=5120, num_attention_heads=20, num_hidden_layers=32,
        projection_dim=1280,
    )  # fmt: skip
    return {"unet": unet, "text_encoder_2": t.CLIPTextModelWithProjection(clip)}


def _pipeline_parts(name):
    """Diffusers' defaults are the sizes of FLUX.1 and Wan 2.1 14B."""
    import diffusers as d
    import transformers as t

    xxl = {"d_model": 4096, "d_ff": 10240, "num_layers": 24, "num_heads": 64}
    xxl["feed_forward_proj"] = "gated-gelu"
    if name.startswith("wan"):
        text = t.UMT5EncoderModel(t.UMT5Config(vocab_size=256384, **xxl))
        parts = {"transformer": d.WanTransformer3DModel(), "vae": d.AutoencoderKLWan()}
        second = {"transformer_2": parts["transformer"]} if name == "wan22" else {}
        return parts | second | {"text_encoder": text}
    clip = t.CLIPTextConfig(hidden_size=768, intermediate_size=3072, num_attention_heads=12)
    vae = d.AutoencoderKL(
        down_block_types=["DownEncoderBlock2D"] * 4, up_block_types=["UpDecoderBlock2D"] * 4,
        block_out_channels=[128, 256, 512, 512], layers_per_block=2,
        **({} if name == "sdxl" else _FLUX_LATENTS),
    )  # fmt: skip
    if name == "sdxl":
        return _sdxl_parts() | {"vae": vae, "text_encoder": t.CLIPTextModel(clip)}
    return {
        "transformer": d.FluxTransformer2DModel(guidance_embeds=True),
        "vae": vae,
        "text_encoder": t.CLIPTextModel(clip),
        "text_encoder_2": t.T5EncoderModel(t.T5Config(**xxl)),
    }


def _write_pipeline(name, folder):
    import torch
    from shared.diffusion.diffusion_fixtures import make_pipeline

    make_pipeline("wan21" if name == "wan" else name, folder)  # Its tokenizers and scheduler stay.
    with torch.device("meta"):
        parts = _pipeline_parts(name)
    for part, model in parts.items():
        shutil.rmtree(folder / part)
        if part.startswith("text"):
            model.config.save_pretrained(folder / part)
            _write_sparse(folder / part, "model", dict(model.named_parameters()))
        else:
            model.save_config(folder / part)
            _write_sparse(folder / part, "diffusion_pytorch_model", model.state_dict())


def model_folder(name, parent):
    """`name` is one of LANGUAGE_MODELS, "sdxl", "flux", "wan" or "wan22"."""
    folder = parent / name
    if not folder.exists():
        (_write_language_model if name in LANGUAGE_MODELS else _write_pipeline)(name, folder)
    return folder
