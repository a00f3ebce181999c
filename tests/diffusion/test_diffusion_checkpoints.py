# SPDX-License-Identifier: Apache-2.0
"""Single-file checkpoints, scaled FP8, v prediction, and what check and plan say of them."""

import json
import random
import shutil
from contextlib import suppress

import diffusers
import pytest
import torch
from safetensors.torch import load_file
from shared.diffusion import checkpoint_fixtures as made
from shared.diffusion.checkpoint_fixtures import (
    fine_tuned,
    renamed_state,
    scaled_fp8,
    write_tensors,
)
from shared.diffusion.diffusion_fixtures import diffusion_options, make_pipeline, write_pictures

from yeto.errors import YetoError
from yeto.tasks.diffusion import model_check, sizes
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.check import check
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.objective import NoiseSchedule
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline
from yeto.tasks.diffusion.targets import choose_targets

CONV_IN = "model.diffusion_model.input_blocks.0.0"


def opened(folder, *flags):
    options = diffusion_options(folder, "d", *flags)
    base = open_pipeline(Choice.of(options), fetch_weights=True)
    return options, Components(base, torch.device("cpu"), torch.float32)


def warnings_of(folder, *flags):
    options = diffusion_options(folder, "d", *flags)
    base = open_pipeline(Choice.of(options), fetch_weights=False)
    return "\n".join(model_check.model_warnings(options, base))


def assert_weights(model, expected, rtol=0.0):
    torch.testing.assert_close(
        model.state_dict(), expected.state_dict(), rtol=rtol, atol=rtol / 1e3
    )


def write_header(path, state):
    """A sparse file of zeros in bfloat16."""
    header, end = {}, 0
    for name, one in state.items():
        header[name] = {
            "dtype": "BF16",
            "shape": one.shape,
            "data_offsets": [end, end := end + 2 * one.numel()],
        }
    text = json.dumps(header).encode()
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(file.tell() + end)
    return path


@pytest.fixture(scope="module")
def tuned():
    return fine_tuned(make_pipeline("sdxl"))


@pytest.fixture
def sdxl(tuned, pipelines, tmp_path):
    """The base pipeline, and the flag for a checkpoint with some tensors changed or removed."""

    def with_changes(changes=(), **metadata):
        state = made.sdxl_checkpoint(tuned) | dict(changes)
        kept = {name: one for name, one in state.items() if one is not None}
        return pipelines("sdxl"), f"--model-file={write_tensors(tmp_path / 'x', kept, **metadata)}"

    return with_changes


def test_every_component_comes_from_the_checkpoint(sdxl, tuned, tmp_path):
    folder, flag = sdxl()
    shutil.copytree(folder, tmp_path / "bare", ignore=shutil.ignore_patterns("*.safetensors"))
    options, parts = opened(tmp_path / "bare", flag)
    assert model_check.model_warnings(options, parts.base) == []
    loaded = parts.text_encoders()[0] | parts.image_encoders() | {"unet": parts.denoiser("unet")}
    plain = opened(folder)[1].base
    for part in ("unet", "vae", "text_encoder", "text_encoder_2"):
        assert_weights(loaded[part], getattr(tuned, part))
        assert parts.base.digest_of([part]) != plain.digest_of([part])  # The caches' keys.
    assert parts.base.tensors == plain.tensors


@pytest.mark.parametrize(
    "name, rules",
    [
        ("wan22", made.WAN),
        ("z-image", made.Z_IMAGE),
        ("ltx", made.LTX),
        ("qwen-image", {}),
        ("krea2", made.KREA2),
    ],
)
def test_a_denoiser_file_in_scaled_fp8_gives_its_weights(name, rules, pipelines, tmp_path):
    pipe = fine_tuned(make_pipeline(name))
    models = {part: one for part, one in pipe.components.items() if part.startswith("transformer")}
    flags = []
    for model, noise in zip(models.values(), ("HighNoise", "low_noise"), strict=False):
        state = scaled_fp8(renamed_state(model, rules), "weight_scale", by_row=name == "z-image")
        flags.append(f"--model-file={write_tensors(tmp_path / noise, state)}")
    options, parts = opened(pipelines(name), *flags)
    assert model_check.model_warnings(options, parts.base) == []
    for part, model in models.items():
        assert_weights(parts.denoiser(part), model, rtol=1 / 16)  # FP8 has three bits of mantissa.
    for wrong in (flags[::-1], flags[:1]) if name == "wan22" else ():
        with pytest.raises(YetoError, match="wrong order|takes 2"):
            opened(pipelines(name), *wrong)


def test_a_flux_file_of_real_width_is_checked_from_its_header(pipelines, tmp_path):
    folder = shutil.copytree(pipelines("flux"), tmp_path / "flux")
    with torch.device("meta"):
        model = diffusers.FluxTransformer2DModel(
            num_layers=1, num_single_layers=1, guidance_embeds=True
        )
    model.save_config(folder / "transformer")
    state = renamed_state(model, made.FLUX, "model.diffusion_model.")
    state |= renamed_state(
        make_pipeline("flux").text_encoder_2, {}, "text_encoders.t5xxl.transformer."
    )
    state["model.diffusion_model.extra.weight"] = torch.zeros(2)
    with pytest.raises(YetoError) as raised:
        warnings_of(folder, f"--model-file={write_header(tmp_path / 'x', state)}")
    said = raised.value.what
    assert said == "tensors of the transformer are not used: model.diffusion_model.extra.weight"


def test_hunyuan_video_loads_under_the_names_of_comfyui(pipelines, tmp_path):
    own = {
        r"context_embedder.time_text_embed.timestep_embedder": "txt_in.t_embedder",
        r"context_embedder.time_text_embed.text_embedder": "txt_in.c_embedder",
        "proj_in": "input_embedder", "token_refiner.refiner_": "individual_token_refiner.",
        r"(refiner.*)attn": r"\1self_attn", r"(refiner.*)ff.net": r"\1mlp",
        r"(refiner.*)norm_out.linear": r"\1adaLN_modulation.1",
    }  # fmt: skip
    folder = shutil.copytree(pipelines("hunyuan-video"), tmp_path / "base")
    with torch.device("meta"):
        model = diffusers.HunyuanVideoTransformer3DModel(num_layers=1, num_single_layers=1)
    model.save_config(folder / "transformer")
    file = write_header(tmp_path / "x", renamed_state(model, own | made.FLUX, "model.model."))
    assert warnings_of(folder, f"--model-file={file}") == ""


def test_scales_in_a_pipeline_folder_are_applied(pipelines, tmp_path):
    folder, pipe = (
        shutil.copytree(pipelines("qwen-image"), tmp_path / "p"),
        make_pipeline("qwen-image"),
    )
    for path in folder.glob("t*/*.safetensors"):
        write_tensors(path, scaled_fp8(load_file(path)))
    _, parts = opened(folder)
    assert_weights(parts.denoiser("transformer"), pipe.transformer, rtol=1 / 16)
    assert_weights(parts.text_encoders()[0]["text_encoder"], pipe.text_encoder, rtol=1 / 16)
    (path,) = folder.glob("transformer/*.safetensors")
    state = load_file(path) | {"stray": torch.ones(1)}
    del state["transformer_blocks.0.attn.to_q.scale_weight"]
    write_tensors(path, state)
    with pytest.raises(YetoError, match="have no scale"):
        warnings_of(folder)
    assert warnings_of(folder, "--allow-unused-tensors").splitlines() == [
        "FP8 weights of the transformer have no scale: transformer_blocks.0.attn.to_q.weight",
        "tensors of the transformer are not used: stray",
    ]


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.float8_e5m2])
def test_fp8_that_lost_all_its_scales_is_refused_but_a_plain_cast_is_not(
    dtype, pipelines, tmp_path
):
    state = make_pipeline("qwen-image").transformer.state_dict()
    matrices = {name: one for name, one in state.items() if one.ndim == 2}

    def flag(name, factor):
        cast = {key: (one * factor(one)).to(dtype) for key, one in matrices.items()}
        return f"--model-file={write_tensors(tmp_path / name, state | cast)}"

    assert warnings_of(pipelines("qwen-image"), flag("plain", lambda one: 1)) == ""
    lost = flag("lost", lambda one: torch.finfo(dtype).max / one.abs().max())
    with pytest.raises(YetoError, match="FP8 weights of the transformer have no scale") as raised:
        warnings_of(pipelines("qwen-image"), lost)
    assert "16-bit weights" in raised.value.hint


def test_a_second_weight_file_in_a_component_is_reported_and_not_read(pipelines, tmp_path):
    folder = shutil.copytree(pipelines("ltx"), tmp_path / "p")
    (path,) = folder.glob("transformer/*.safetensors")
    write_tensors(path.with_name("a_fp8.safetensors"), scaled_fp8(load_file(path)))
    assert warnings_of(folder) == "weight files are not used: transformer/a_fp8.safetensors"
    torch.testing.assert_close(
        opened(folder)[1].denoiser("transformer").state_dict(), load_file(path)
    )


def test_unused_tensors_are_refused_or_named(sdxl):
    owners = (
        "control_model",
        "model.diffusion_model",
        "conditioner.embedders.0.transformer.text_model",
    )
    extra = {f"{owner}.x.weight": torch.ones(1) for owner in owners}
    said = warnings_of(*sdxl(extra), "--allow-unused-tensors")
    assert [name for name in extra if name not in said] == []
    with pytest.raises(YetoError, match="control_model.x.weight"):
        warnings_of(*sdxl(extra))


@pytest.mark.parametrize(
    "changes, cause",
    [
        ({f"{CONV_IN}.bias": None}, "missing: conv_in.bias"),
        ({"conditioner.embedders.1.model.ln_final.bias": None}, "missing: .*final_layer_norm.bias"),
        ({"conditioner.embedders.1.model.ln_final.bias": torch.ones(3)}, r"shape \[3\]"),
        ({f"{CONV_IN}.weight": torch.ones(16, 9, 3, 3)}, r"shape \[16, 9, 3, 3\] instead of"),
        ({f"{CONV_IN}.weight": torch.ones(8, dtype=torch.uint8)}, "unsupported quantization"),
        ({f"{CONV_IN}.weight_scale_inv": torch.ones(1)}, "unsupported quantization"),
        ({f"{CONV_IN}.weight_scale": torch.ones(4, 4)}, "does not fit"),
        ({"x.lora_down.weight": torch.ones(1)}, "this is a LoRA"),
        ({"edm_mean": torch.ones(1)}, "EDM"),
    ],
)
def test_an_unsupported_checkpoint_is_refused_with_the_cause(sdxl, changes, cause):
    with pytest.raises(YetoError, match=cause):
        warnings_of(*sdxl(changes))


def test_another_architecture_is_refused_without_diffusers_too(sdxl, pipelines, monkeypatch):
    monkeypatch.setattr(model_check, "find_spec", lambda _: None)
    folder, flag = sdxl()
    assert "only the islands" in warnings_of(folder, flag)
    with pytest.raises(YetoError, match="values, and that of --model"):
        warnings_of(pipelines("sd15"), flag)


def test_a_damaged_header_is_refused_or_harmless(pipelines, tmp_path):
    path = write_tensors(tmp_path / "x", scaled_fp8({"a.0.b.weight": torch.ones(2, 2)}))
    choice, whole = Choice(str(pipelines("ltx")), model_files=[str(path)]), path.read_bytes()
    for content, cause in (
        (b"GGUF" + whole, "GGUF"),
        (b"PK\3\4" + whole, "pickle"),
        (whole[:-1], "bytes"),
    ):
        path.write_bytes(content)
        with pytest.raises(YetoError, match=cause):
            open_pipeline(choice, fetch_weights=False)
    dice = random.Random(0)
    for _ in range(60):
        content = bytearray(whole)
        content[dice.randrange(len(whole))] = dice.choice(b'019-"[],.F\xff')
        path.write_bytes(content)
        with suppress(YetoError):
            open_pipeline(choice, fetch_weights=False)


def test_v_prediction_comes_from_the_checkpoint_or_a_flag(sdxl, pipelines):
    def objective(*words):
        options, parts = opened(*words)
        schedule = NoiseSchedule(options, parts.family, parts.scheduler())
        return schedule.describe().split()[0], schedule.level(1, 1).signal < 1e-3

    marks = dict.fromkeys(("v_pred", "ztsnr"), torch.tensor([]))
    assert objective(*sdxl()) == ("epsilon", False)
    assert objective(*sdxl(marks)) == ("v", True)
    assert objective(*sdxl(**{"modelspec.prediction_type": "v"})) == ("v", False)
    assert objective(*sdxl(marks), "--prediction-type=epsilon") == ("epsilon", False)
    flags = "--prediction-type=v_prediction", "--zero-terminal-snr"
    assert objective(pipelines("sd15"), *flags) == ("v", True)
    for name, flag in zip(("flux", "sd15"), flags, strict=True):
        with pytest.raises(YetoError, match="flow matching|needs v prediction"):
            opened(pipelines(name), flag)


def test_the_check_warns_of_distillation_and_of_few_steps(pipelines, tmp_path):
    data = write_pictures(tmp_path / "data", 20, (32, 32))

    def said(name, *flags):
        (tmp_path / name).symlink_to(pipelines("z-image"))
        options = diffusion_options(
            tmp_path / name, data, "--resolution=32", "--epochs=auto", *flags
        )
        return " ".join(check(options, tensors=False)["warnings"])

    assert "step-distilled" in said("Z-Image-Turbo")
    assert said("Z-Image-De-Turbo") == ""
    assert "about 150 optimizer steps" in said("Z-Image", "--grad-accum=10")


def test_attention_targets_of_a_unet_leave_out_feed_forward_layers(pipelines):
    base = opened(pipelines("sdxl"))[1].base
    every = choose_targets("auto", base, "unet")
    assert choose_targets("attention", base, "unet") == [n for n in every if ".attn" in n] != every


def test_sd_21_trains_at_its_own_size():
    family = FAMILIES["StableDiffusionPipeline"]({"unet": {"sample_size": 96}})
    assert Buckets(diffusion_options("m", "d"), family).largest[0].width == 768


@pytest.mark.parametrize(
    "name, config",
    [
        ("sd15", {}),
        (
            "sdxl",
            {
                "block_out_channels": (320, 640, 1280),
                "transformer_layers_per_block": (1, 2, 10),
                "down_block_types": ("DownBlock2D", *["CrossAttnDownBlock2D"] * 2),
                "up_block_types": (*["CrossAttnUpBlock2D"] * 2, "UpBlock2D"),
            },
        ),
    ],
)
def test_a_unet_is_planned_by_the_size_of_each_level(name, config, pipelines, tmp_path):
    folder = shutil.copytree(pipelines(name), tmp_path / name)
    with torch.device("meta"):
        unet = diffusers.UNet2DConditionModel(**config)
    unet.save_config(folder / "unet")
    write_header(folder / "unet/diffusion_pytorch_model.safetensors", unet.state_dict())
    found = sizes.find_sizes(diffusion_options(folder, "d"), None, True)
    named = sizes.find_sizes(
        diffusion_options("a/b", "d"), sizes.Known(found.family, 1e9, 1e9), True
    )
    assert (found.layers, found.hidden) == (named.layers, named.hidden)


def test_the_plan_counts_text_encoders_in_host_memory():
    def planned(pipeline):
        return sizes.find_sizes(
            diffusion_options("a/b", "d"), sizes.Known(pipeline, 1e10, 1e10), True
        )

    assert planned("FluxPipeline").loading_bytes == 0
    assert planned("WanPipeline").loading_bytes == 11.4e9
