# SPDX-License-Identifier: Apache-2.0
"""Tiny Diffusers pipelines with random weights, one per family and variant, and drawn data."""

import string
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

WIDTH = 16
CHAT = (
    "{% for m in messages %}<{{ m.role }}>{% if m.content is string %}{{ m.content }}{% else %}"
    "{{ m.content[0].text }}{% endif %}{% endfor %}"
)
DYNAMIC = {"use_dynamic_shifting": True, "base_shift": 0.5, "max_shift": 1.15}


def _byte_vocabulary():
    from tokenizers.pre_tokenizers import ByteLevel

    return sorted(ByteLevel.alphabet())


def _clip(projection=False, number=""):
    import transformers as t

    letters = _byte_vocabulary()
    words = [*letters, *(f"{one}</w>" for one in letters), "<|startoftext|>", "<|endoftext|>"]
    vocabulary = {word: n for n, word in enumerate(words)}
    config = t.CLIPTextConfig(
        vocab_size=len(words), hidden_size=WIDTH, intermediate_size=WIDTH, num_hidden_layers=2,
        num_attention_heads=2, projection_dim=WIDTH, bos_token_id=512, eos_token_id=513,
    )  # fmt: skip
    model = (t.CLIPTextModelWithProjection if projection else t.CLIPTextModel)(config)
    tokenizer = t.CLIPTokenizer(vocab=vocabulary, merges=[], model_max_length=77)
    return {f"text_encoder{number}": model, f"tokenizer{number}": tokenizer}


def _t5(number="", width=WIDTH, multilingual=False):
    import transformers as t

    pieces = ["<pad>", "</s>", "<unk>", "▁", *string.ascii_lowercase]
    tokenizer = t.T5Tokenizer(vocab=[(piece, -1.0) for piece in pieces], extra_ids=0)
    kinds = (t.UMT5Config, t.UMT5EncoderModel) if multilingual else (t.T5Config, t.T5EncoderModel)
    config = kinds[0](vocab_size=32, d_model=width, d_kv=4, d_ff=8, num_layers=1, num_heads=1)
    return {f"text_encoder{number}": kinds[1](config), f"tokenizer{number}": tokenizer}


def _decoder(kind, layers=3):
    import transformers as t

    vocabulary = {word: n for n, word in enumerate([*_byte_vocabulary(), "<|endoftext|>"])}
    tokenizer = t.Qwen2Tokenizer(vocab=vocabulary, merges=[], chat_template=CHAT)
    text = {
        "vocab_size": 260, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": layers,
        "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 8,
    }  # fmt: skip
    seeing = {"hidden_size": 8, "intermediate_size": 8}
    if kind == "mistral":
        seeing |= {"num_hidden_layers": 1, "num_attention_heads": 1, "head_dim": 8}
        config = t.Mistral3Config(text_config=text, vision_config=seeing)
        model = t.Mistral3ForConditionalGeneration(config)
    elif kind == "qwen-vl":
        text["rope_parameters"] = {"rope_type": "default", "mrope_section": [1, 1, 2]}
        seeing |= {"depth": 1, "num_heads": 1, "out_hidden_size": 8}
        tokenizer.add_tokens(["<|image_pad|>", "<|vision_start|>"], special_tokens=True)
        config = t.Qwen2_5_VLConfig(
            text_config=text, vision_config=seeing, image_token_id=257, vision_start_token_id=258
        )
        model = t.Qwen2_5_VLForConditionalGeneration(config)
    elif kind == "qwen3-vl":
        text["rope_parameters"] = {"rope_type": "default", "mrope_section": [2, 1, 1]}
        seeing |= {"depth": 1, "num_heads": 1, "out_hidden_size": 8, "deepstack_visual_indexes": []}
        model = t.Qwen3VLModel(t.Qwen3VLConfig(text_config=text, vision_config=seeing))
    elif kind == "llama":
        model = t.LlamaModel(t.LlamaConfig(**text))
    else:
        model = t.Qwen3ForCausalLM(t.Qwen3Config(**text))
    return {"text_encoder": model, "tokenizer": tokenizer}


def _vae(kind="AutoencoderKL", **more):
    import diffusers as d

    blocks = {
        "down_block_types": ["DownEncoderBlock2D"] * 4,
        "up_block_types": ["UpDecoderBlock2D"] * 4,
    }
    sizes = {"layers_per_block": 1, "latent_channels": 4, "norm_num_groups": 2}
    return getattr(d, kind)(block_out_channels=[4] * 4, **blocks, **sizes, **more)


def _wan_vae(kind="AutoencoderKLWan"):
    import diffusers as d

    statistics = {"latents_mean": [0.1, -0.2, 0.3, 0.0], "latents_std": [1.5, 2.0, 0.7, 1.1]}
    return getattr(d, kind)(base_dim=4, z_dim=4, dim_mult=[1] * 4, num_res_blocks=1, **statistics)


def _flow(**more):
    import diffusers as d

    return d.FlowMatchEulerDiscreteScheduler(**more)


def _unet(**more):
    import diffusers as d

    return d.UNet2DConditionModel(
        block_out_channels=(WIDTH, WIDTH), norm_num_groups=4, attention_head_dim=2, sample_size=8,
        down_block_types=("DownBlock2D", "CrossAttnDownBlock2D"),
        up_block_types=("CrossAttnUpBlock2D", "UpBlock2D"), **more,
    )  # fmt: skip


def sd15(predicts="epsilon"):
    import diffusers as d

    return d.StableDiffusionPipeline(
        vae=_vae(), unet=_unet(cross_attention_dim=WIDTH, layers_per_block=1), **_clip(),
        scheduler=d.DDIMScheduler(prediction_type=predicts, clip_sample=False, steps_offset=1),
        safety_checker=None, feature_extractor=None, requires_safety_checker=False,
    )  # fmt: skip


def sdxl():
    import diffusers as d

    unet = _unet(
        cross_attention_dim=2 * WIDTH, addition_embed_type="text_time", addition_time_embed_dim=4,
        projection_class_embeddings_input_dim=6 * 4 + WIDTH, use_linear_projection=True,
    )  # fmt: skip
    scheduler = d.DDIMScheduler(clip_sample=False, steps_offset=1)
    parts = _clip() | _clip(True, "_2")
    return d.StableDiffusionXLPipeline(vae=_vae(), unet=unet, scheduler=scheduler, **parts)


def sd3():
    import diffusers as d

    transformer = d.SD3Transformer2DModel(
        sample_size=8, in_channels=4, out_channels=4, num_layers=2, attention_head_dim=8,
        num_attention_heads=2, joint_attention_dim=2 * WIDTH, caption_projection_dim=WIDTH,
        pooled_projection_dim=2 * WIDTH, pos_embed_max_size=16, dual_attention_layers=(0,),
    )  # fmt: skip
    parts = _clip(True) | _clip(True, "_2") | _t5("_3", 2 * WIDTH)
    vae = _vae(scaling_factor=1.5, shift_factor=0.06)
    return d.StableDiffusion3Pipeline(transformer, _flow(shift=3.0), vae, **parts)


def flux(kind="FluxPipeline"):
    import diffusers as d

    transformer = d.FluxTransformer2DModel(
        in_channels=16, num_layers=1, num_single_layers=1, attention_head_dim=8,
        num_attention_heads=2, joint_attention_dim=WIDTH, pooled_projection_dim=WIDTH,
        guidance_embeds=True, axes_dims_rope=(2, 2, 4),
    )  # fmt: skip
    vae = _vae(scaling_factor=0.36, shift_factor=0.11)
    return getattr(d, kind)(_flow(**DYNAMIC), vae, transformer=transformer, **_clip(), **_t5("_2"))


def flux2(klein=False):
    import diffusers as d

    transformer = d.Flux2Transformer2DModel(
        in_channels=16, num_layers=1, num_single_layers=1, attention_head_dim=8,
        num_attention_heads=2, joint_attention_dim=24, axes_dims_rope=(2, 2, 2, 2),
        guidance_embeds=not klein,
    )  # fmt: skip
    vae = _vae("AutoencoderKLFlux2")
    vae.bn.running_mean.normal_()
    vae.bn.running_var.uniform_(0.5, 2)
    kind = d.Flux2KleinPipeline if klein else d.Flux2Pipeline
    text = _decoder("qwen3", 27) if klein else _decoder("mistral", 30)
    return kind(_flow(**DYNAMIC), vae, transformer=transformer, **text)


def _qwen_processor(tokenizer):
    """Without its part for video, which needs torchvision."""
    import transformers as t

    class Qwen2VLProcessor(t.Qwen2VLProcessor):
        __module__ = t.Qwen2VLProcessor.__module__

        def check_argument_for_proper_class(self, *_):
            pass

        def save_pretrained(self, folder, **_):
            self.tokenizer.save_pretrained(folder)
            self.image_processor.save_pretrained(folder)

    return Qwen2VLProcessor(t.Qwen2VLImageProcessorPil(max_pixels=112 * 112), tokenizer)


def qwen_image(kind="QwenImagePipeline", **more):
    import diffusers as d

    transformer = d.QwenImageTransformer2DModel(
        in_channels=16, out_channels=4, num_layers=2, attention_head_dim=8, num_attention_heads=2,
        joint_attention_dim=8, axes_dims_rope=(2, 2, 4), **more,
    )  # fmt: skip
    vae, text = _wan_vae("AutoencoderKLQwenImage"), _decoder("qwen-vl")
    if "Edit" in kind:
        text["processor"] = processor = _qwen_processor(text["tokenizer"])

        def as_the_processor_asks(_encoder, _args, given):  # Diffusers drops this input.
            types = processor.create_mm_token_type_ids(given["input_ids"].tolist())
            given["mm_token_type_ids"] = given["input_ids"].new_tensor(types)

        text["text_encoder"].register_forward_pre_hook(as_the_processor_asks, with_kwargs=True)
    return getattr(d, kind)(_flow(**DYNAMIC), vae, transformer=transformer, **text)


def krea2():
    import diffusers as d

    transformer = d.Krea2Transformer2DModel(
        in_channels=16, num_layers=2, attention_head_dim=8, num_attention_heads=2,
        num_key_value_heads=1, intermediate_size=24, timestep_embed_dim=8, text_hidden_dim=8,
        num_text_layers=2, text_num_attention_heads=1, text_num_key_value_heads=1,
        text_intermediate_size=8, num_layerwise_text_blocks=1, num_refiner_text_blocks=1,
        axes_dims_rope=(2, 2, 4),
    )  # fmt: skip
    for block in transformer.transformer_blocks:
        block.scale_shift_table.data.normal_()
    vae, text = _wan_vae("AutoencoderKLQwenImage"), _decoder("qwen3-vl")
    return d.Krea2Pipeline(
        _flow(**DYNAMIC), vae, transformer=transformer, text_encoder_select_layers=[1, 3], **text
    )


def z_image():
    import diffusers as d

    transformer = d.ZImageTransformer2DModel(
        in_channels=4, dim=WIDTH, n_layers=1, n_refiner_layers=1, n_heads=2, n_kv_heads=2,
        cap_feat_dim=8, axes_dims=[2, 2, 4], axes_lens=[256, 32, 32],
    )  # fmt: skip
    transformer.x_pad_token.data.normal_()
    transformer.cap_pad_token.data.normal_()
    vae = _vae(scaling_factor=0.36, shift_factor=0.11)
    return d.ZImagePipeline(_flow(shift=3.0), vae, transformer=transformer, **_decoder("qwen3"))


def wan(two=False, image_to_video=False, **index):
    import diffusers as d
    import transformers as t

    def denoiser(**more):
        return d.WanTransformer3DModel(
            num_attention_heads=2, attention_head_dim=12, out_channels=4, text_dim=WIDTH,
            freq_dim=16, ffn_dim=WIDTH, num_layers=2, rope_max_seq_len=32,
            **{"in_channels": 4, **more},
        )  # fmt: skip

    scheduler = d.UniPCMultistepScheduler(
        prediction_type="flow_prediction", use_flow_sigmas=True, flow_shift=3.0
    )
    parts = {"vae": _wan_vae(), "scheduler": scheduler, **_t5(multilingual=True), **index}
    if two:
        parts |= {"transformer_2": denoiser(), "boundary_ratio": 0.8}
    if not image_to_video:
        return d.WanPipeline(transformer=denoiser(), **parts)
    config = t.CLIPVisionConfig(
        hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=1,
        image_size=16, patch_size=8,
    )  # fmt: skip
    return d.WanImageToVideoPipeline(
        transformer=denoiser(in_channels=12, image_dim=8, added_kv_proj_dim=24),
        image_encoder=t.CLIPVisionModelWithProjection(config),
        image_processor=t.CLIPImageProcessor(size=16, crop_size=16),
        **parts,
    )


def ltx():
    import diffusers as d

    transformer = d.LTXVideoTransformer3DModel(
        in_channels=4, out_channels=4, num_attention_heads=2, attention_head_dim=8,
        cross_attention_dim=WIDTH, num_layers=1, caption_channels=WIDTH,
    )  # fmt: skip
    vae = d.AutoencoderKLLTXVideo(
        latent_channels=4, block_out_channels=[8] * 4, decoder_block_out_channels=[8] * 4,
        layers_per_block=[1] * 5, decoder_layers_per_block=[1] * 5,
    )  # fmt: skip
    vae.latents_mean.normal_()
    vae.latents_std.uniform_(0.5, 2)
    return d.LTXPipeline(_flow(**DYNAMIC), vae, transformer=transformer, **_t5())


def cogvideox(kind="CogVideoXPipeline", **more):
    import diffusers as d

    transformer = d.CogVideoXTransformer3DModel(
        num_attention_heads=1, attention_head_dim=WIDTH, out_channels=4, time_embed_dim=8,
        text_embed_dim=WIDTH, num_layers=1, sample_width=12, sample_height=8, sample_frames=9,
        **{"in_channels": 4, **more},
    )  # fmt: skip
    vae = d.AutoencoderKLCogVideoX(
        block_out_channels=[4] * 4, latent_channels=4, layers_per_block=1, norm_num_groups=2
    )
    scheduler = d.CogVideoXDDIMScheduler(
        prediction_type="v_prediction", rescale_betas_zero_snr=True, clip_sample=False,
        timestep_spacing="trailing",
    )  # fmt: skip
    return getattr(d, kind)(vae=vae, transformer=transformer, scheduler=scheduler, **_t5())


def hunyuan_video():
    import diffusers as d

    transformer = d.HunyuanVideoTransformer3DModel(
        in_channels=4, out_channels=4, num_attention_heads=2, attention_head_dim=8, num_layers=1,
        num_single_layers=1, num_refiner_layers=1, text_embed_dim=8, pooled_projection_dim=WIDTH,
        rope_axes_dim=(2, 2, 4),
    )  # fmt: skip
    vae = d.AutoencoderKLHunyuanVideo(
        block_out_channels=[4] * 4, latent_channels=4, layers_per_block=1, norm_num_groups=2
    )
    text = _decoder("llama") | _clip(number="_2")
    return d.HunyuanVideoPipeline(
        transformer=transformer, vae=vae, scheduler=_flow(shift=7.0), **text
    )


def pixart():
    """A family that Yeto does not have; examples/diffusion adds it."""
    import diffusers as d

    transformer = d.PixArtTransformer2DModel(
        num_attention_heads=2, attention_head_dim=8, num_layers=1, cross_attention_dim=WIDTH,
        sample_size=4, caption_channels=WIDTH, norm_num_groups=4,
    )  # fmt: skip
    scheduler = d.DPMSolverMultistepScheduler()
    return d.PixArtSigmaPipeline(vae=_vae(), transformer=transformer, scheduler=scheduler, **_t5())


COG_15 = {"patch_size_t": 2, "use_rotary_positional_embeddings": True}
PIPELINES = {
    "sd15": sd15,
    "sd2-v": lambda: sd15("v_prediction"),
    "sdxl": sdxl,
    "sd3": sd3,
    "flux": flux,
    "flux-kontext": lambda: flux("FluxKontextPipeline"),
    "flux2": flux2,
    "flux2-klein": lambda: flux2(klein=True),
    "qwen-image": qwen_image,
    "qwen-image-edit": lambda: qwen_image("QwenImageEditPipeline"),
    "qwen-image-edit-plus": lambda: qwen_image("QwenImageEditPlusPipeline", zero_cond_t=True),
    "krea2": krea2,
    "z-image": z_image,
    "wan21": wan,
    "wan22": lambda: wan(two=True),
    "wan22-ti2v": lambda: wan(expand_timesteps=True),
    "wan21-i2v": lambda: wan(image_to_video=True),
    "ltx": ltx,
    "cogvideox": cogvideox,
    "cogvideox15": lambda: cogvideox(**COG_15),
    "cogvideox15-i2v": lambda: cogvideox(
        "CogVideoXImageToVideoPipeline", in_channels=8, ofs_embed_dim=8, **COG_15
    ),
    "hunyuan-video": hunyuan_video,
}


def make_pipeline(name, folder=None):
    """The pipeline, which is also saved if a folder is given. Each call gives the same weights."""
    import torch

    from yeto.tasks.diffusion.components import import_libraries

    import_libraries()
    torch.manual_seed(0)
    pipe = (PIPELINES | {"pixart": pixart})[name]()
    for part in pipe.components.values():
        if isinstance(part, torch.nn.Module):
            part.eval()
    pipe.set_progress_bar_config(disable=True)
    if folder is not None and not Path(folder).exists():
        pipe.save_pretrained(folder)
    return pipe


def picture(number=0, size=(64, 64)):
    """A disc on a background with a gradient, different for each number."""
    width, height = size
    random = np.random.default_rng(number)
    ramp = np.linspace(0.3, 1, width)[None, :, None] * random.integers(0, 255, 3)
    image = Image.fromarray(np.broadcast_to(ramp, (height, width, 3)).astype(np.uint8))
    center = random.uniform(0.3, 0.7, 2) * size
    ImageDraw.Draw(image).circle(tuple(center), min(size) / 5, fill="yellow")
    return image


def write_pictures(folder, count=4, size=(64, 64), control=False):
    (folder / "control" if control else folder).mkdir(parents=True, exist_ok=True)
    for number in range(count):
        picture(number, size).save(folder / f"{number}.png")
        (folder / f"{number}.txt").write_text(f"a yellow disc {'abcdefgh'[number % 8]}\n")
        if control:
            picture(100 + number, size).save(folder / "control" / f"{number}.png")
    return folder


def write_video(path, frames, fps=8, rotation=None, codec="libx264", **options):
    import av

    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=fps, options=options)
        stream.width, stream.height = frames[0].size
        stream.pix_fmt = "yuv420p"
        if rotation:
            stream.set_display_rotation(rotation)
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_image(frame)))
        container.mux(stream.encode())
    return path


def write_clips(folder, count=4, size=(64, 64), frames=9, fps=8):
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(count):
        moving = [picture(number, size).rotate(10 * n) for n in range(frames)]
        write_video(folder / f"{number}.mp4", moving, fps)
        (folder / f"{number}.txt").write_text(f"a yellow disc turns {'abcdefgh'[number % 8]}")
    return folder


def diffusion_options(model, data, *more, out="out"):
    from yeto.learner.options import parse

    words = ["--model-kind=diffusion", f"--model={model}", f"--data={data}", f"--out-dir={out}"]
    return parse([*words, *map(str, more)])
