# SPDX-License-Identifier: Apache-2.0
"""Each export style, read back by Diffusers' own converters, gives every module's weight delta.

The denoisers have their real widths, because some converters assume them, but no weights.
"""

import json
import random
import re

import diffusers
import numpy as np
import pytest
import torch
from diffusers.loaders import single_file_utils
from diffusers.utils import convert_unet_state_dict_to_peft
from safetensors import safe_open
from safetensors.torch import load_file
from shared.combinations import slow_except
from shared.diffusion.checkpoint_fixtures import write_tensors
from shared.diffusion.diffusion_fixtures import diffusion_options, make_pipeline

from yeto.errors import YetoError
from yeto.tasks.diffusion import adapter, lora_file
from yeto.tasks.diffusion.export import add_comfyui_files, export
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.targets import block_layers, may_have_adapter

RANK, ALPHA = 2, 5
TWO = {"num_layers": 2, "num_single_layers": 2}
SDXL = {
    "block_out_channels": (32, 64, 128), "transformer_layers_per_block": (1, 2, 3),
    "down_block_types": ("DownBlock2D", *["CrossAttnDownBlock2D"] * 2),
    "up_block_types": (*["CrossAttnUpBlock2D"] * 2, "UpBlock2D"), "use_linear_projection": True,
}  # fmt: skip
DENOISERS = {
    "StableDiffusionPipeline": ("UNet2DConditionModel", {}),
    "StableDiffusionXLPipeline": ("UNet2DConditionModel", SDXL),
    "StableDiffusion3Pipeline": (
        "SD3Transformer2DModel",
        {"num_layers": 3, "dual_attention_layers": (0,)},
    ),
    "FluxPipeline": ("FluxTransformer2DModel", TWO),
    "Flux2Pipeline": ("Flux2Transformer2DModel", TWO),
    "QwenImagePipeline": ("QwenImageTransformer2DModel", {"num_layers": 2}),
    "Krea2Pipeline": ("Krea2Transformer2DModel", {"num_layers": 2}),
    "ZImagePipeline": ("ZImageTransformer2DModel", {"n_layers": 2}),
    "WanPipeline": ("WanTransformer3DModel", {"num_layers": 2}),
    "WanImageToVideoPipeline": (
        "WanTransformer3DModel",
        {"num_layers": 2, "added_kv_proj_dim": 5120},
    ),
    "LTXPipeline": ("LTXVideoTransformer3DModel", {"num_layers": 2}),
    "CogVideoXPipeline": ("CogVideoXTransformer3DModel", {"num_layers": 2}),
    "HunyuanVideoPipeline": ("HunyuanVideoTransformer3DModel", TWO),
}


def write_adapter(folder, pipeline, denoisers, only=""):
    """Random factors for the modules that training would choose. Returns them by full name."""
    family, dice, tensors = FAMILIES[pipeline]({}), np.random.default_rng(0), {}
    for part, model in denoisers.items():
        shapes = {f"{part}.{name}": tuple(one.shape) for name, one in model.named_parameters()}
        layers = block_layers(family, shapes, part)
        targets = [name for name in layers if may_have_adapter(name) and re.search(only, name)]
        for name in targets:
            outputs, inputs = layers[name]
            for side, shape in ("A", (RANK, inputs)), ("B", (outputs, RANK)):
                tensors[f"{part}.{name}.lora_{side}.weight"] = dice.standard_normal(
                    shape, np.float32
                )
    options = diffusion_options("m", "d", f"--lora-r={RANK}", f"--lora-alpha={ALPHA}")
    settings = adapter.Settings(
        "m", None, pipeline, list(denoisers), False, False, 64, 64, 1, 0, "sks"
    )
    folder.mkdir()
    adapter.write_config(folder, options, settings, targets)
    adapter.write_weights(folder, tensors)
    return {name: torch.from_numpy(value) for name, value in tensors.items()}


def skeleton(pipeline):
    kind, config = DENOISERS[pipeline]
    with torch.device("meta"):
        return getattr(diffusers, kind)(**config)


def probed(tensors, scale=1.0, sides=("lora_A", "lora_B")):
    """Each module's delta times three fixed vectors, which is much smaller than the delta."""
    out = {}
    for key, a in tensors.items():
        if key.endswith(f".{sides[0]}.weight"):
            probe = torch.randn(a.shape[1], 3, generator=torch.Generator().manual_seed(0))
            b = tensors[key.replace(*sides)]
            out[key.removesuffix(f".{sides[0]}.weight")] = scale * b @ (a @ probe)
    return out


def assert_deltas(found, trained):
    expected = probed(trained, ALPHA / RANK)
    assert expected.keys() <= found.keys()
    for name, delta in found.items():  # Parts of a fused matrix without an adapter come back as 0.
        torch.testing.assert_close(
            delta, expected.get(name, 0 * delta), rtol=1e-4, atol=0.02, msg=name
        )


def converted(pipeline, path, denoiser):
    kind = getattr(diffusers, pipeline)
    if not pipeline.startswith("StableDiffusion") or "3" in pipeline:
        return kind.lora_state_dict(load_file(path))
    tensors, alphas = kind.lora_state_dict(load_file(path), unet_config=denoiser.config)
    assert set((alphas or {"": RANK}).values()) == {RANK}
    return convert_unet_state_dict_to_peft(tensors)


NO_CONVERTER = (
    "StableDiffusion3Pipeline",
    "Krea2Pipeline",
    "LTXPipeline",
    "HunyuanVideoPipeline",
    "CogVideoXPipeline",
)
STYLES = [
    (pipeline, style)
    for pipeline in DENOISERS
    for style in ("diffusers", "comfy", "kohya")
    if style != "kohya" or pipeline not in NO_CONVERTER
    if (pipeline, style) != ("CogVideoXPipeline", "comfy")
]


@pytest.mark.parametrize("pipeline, style", STYLES)
def test_diffusers_converts_each_style_back(tmp_path, pipeline, style):
    denoiser = skeleton(pipeline)
    trained = write_adapter(tmp_path / "a", pipeline, {FAMILIES[pipeline].denoiser: denoiser})
    (path,) = export(tmp_path / "a", tmp_path / "out", style, "fp32", None)
    found = probed(converted(pipeline, path, denoiser))
    assert len(found) == len(trained) // 2
    assert_deltas(found, trained)
    if style == "kohya" and pipeline == "StableDiffusionXLPipeline":
        assert "lora_unet_input_blocks_4_1_transformer_blocks_0_attn1_to_q.alpha" in load_file(path)


@pytest.mark.parametrize("pipeline", ["FluxPipeline", "Flux2Pipeline", "HunyuanVideoPipeline"])
def test_a_fused_matrix_may_have_parts_without_an_adapter(tmp_path, pipeline):
    denoiser = skeleton(pipeline)
    trained = write_adapter(tmp_path / "a", pipeline, {"transformer": denoiser}, "to_[qv]$")
    (path,) = export(tmp_path / "a", tmp_path / "out", "comfy", "fp32", None)
    assert_deltas(probed(converted(pipeline, path, denoiser)), trained)


@pytest.mark.parametrize("pipeline", ["Krea2Pipeline", "LTXPipeline", "HunyuanVideoPipeline"])
def test_kohya_names_without_a_converter_are_the_comfy_names_with_underscores(tmp_path, pipeline):
    write_adapter(tmp_path / "a", pipeline, {"transformer": skeleton(pipeline)})
    comfy, kohya = (
        load_file(export(tmp_path / "a", tmp_path / style, style, "fp32", None)[0])
        for style in ("comfy", "kohya")
    )
    found = probed(kohya, sides=("lora_down", "lora_up"))
    assert sum(not re.search(r"mlp_\d", name) for name in found) == len(comfy) // 2
    for name, delta in probed(comfy).items():
        flat = name.replace("diffusion_model.", "lora_unet_").replace(".", "_")
        torch.testing.assert_close(found[flat], delta)
        assert kohya[f"{flat}.alpha"] == len(kohya[f"{flat}.lora_down.weight"])


def test_sd3_kohya_names_are_those_of_the_original_checkpoint(tmp_path):
    """Diffusers has no converter for such adapters, but one for whole checkpoints."""
    pipeline = "StableDiffusion3Pipeline"
    trained = write_adapter(tmp_path / "a", pipeline, {"transformer": skeleton(pipeline)})
    (path,) = export(tmp_path / "a", tmp_path / "out", "kohya", "fp32", None)
    deltas = probed(load_file(path), sides=("lora_down", "lora_up"))

    class Checkpoint(dict):
        def pop(self, key):
            flat = "lora_unet_" + key.removesuffix(".weight").replace(".", "_")
            return deltas.pop(flat, torch.zeros(6, 1))

    hints = {f"joint_blocks.{n}.x": 0 for n in range(3)} | {"joint_blocks.0.x_block.attn2.": 0}
    hints["context_embedder.weight"] = torch.zeros(1, 1)
    weights = single_file_utils.convert_sd3_transformer_checkpoint_to_diffusers(Checkpoint(hints))
    assert not deltas
    found = {f"transformer.{name[:-7]}": one for name, one in weights.items() if one.any()}
    assert_deltas(found, trained)


@pytest.mark.parametrize("style", ["diffusers", "comfy", "kohya"])
def test_each_denoiser_of_wan_22_gets_a_file_that_the_pipeline_loads(tmp_path, style):
    pipe = make_pipeline("wan22")
    denoisers = {"transformer": pipe.transformer, "transformer_2": pipe.transformer_2}
    trained = write_adapter(tmp_path / "a", "WanPipeline", denoisers)
    high, low = export(tmp_path / "a", tmp_path / "out", style, "fp16", None)
    assert "high_noise" in high.name and "low_noise" in low.name
    pipe.load_lora_weights(high.parent, weight_name=high.name, adapter_name="a")
    pipe.load_lora_weights(
        low.parent, weight_name=low.name, adapter_name="b", load_into_transformer_2=True
    )
    for key, a in trained.items():
        if "lora_A" in key:
            part, name = key.removesuffix(".lora_A.weight").split(".", 1)
            delta = (
                denoisers[part].get_submodule(name).get_delta_weight("ab"[part != "transformer"])
            )
            expected = ALPHA / RANK * trained[key.replace("lora_A", "lora_B")] @ a
            torch.testing.assert_close(delta, expected, atol=0.03, rtol=0)


def test_export_refuses_what_it_cannot_do_and_overwrites_nothing(tmp_path):
    write_adapter(
        tmp_path / "a", "CogVideoXPipeline", {"transformer": skeleton("CogVideoXPipeline")}
    )

    def refused(said, out="out", style="comfy"):
        with pytest.raises(YetoError, match=said):
            export(tmp_path / "a", tmp_path / out, style, "fp32", None)

    refused("has no other style", style="other")
    refused("not empty", out="a")
    (tmp_path / "a" / adapter.WEIGHTS).write_bytes(b"cut off")
    refused("damaged")
    settings = tmp_path / "a/diffusion.json"
    settings.write_text(settings.read_text().replace("adapter/1", "adapter/2"))
    refused("this version reads")
    settings.unlink()
    refused("not a diffusion adapter")


def test_equal_adapters_are_equal_files(tmp_path):
    tensors, metadata = {"a": np.ones((2, 3), np.float32)}, dict.fromkeys("abcdef", "ü")
    (content,) = {adapter.serialize(tensors, metadata) for _ in range(8)}
    (tmp_path / "file").write_bytes(content)
    with safe_open(tmp_path / "file", "np") as file:
        assert file.metadata() == metadata and (file.get_tensor("a") == 1).all()


def imported(place, pipeline, denoisers, out):
    """The probed deltas of the adapter that --branch-from makes, its settings, and the problems."""
    family = FAMILIES[pipeline](dict.fromkeys(denoisers, {}))
    named = torch.nn.ModuleDict(denoisers).named_parameters()
    lora = lora_file.read_lora(place, family, {name: tuple(one.shape) for name, one in named})
    out.mkdir(exist_ok=True)
    lora_file.write_adapter(lora, out)
    config = json.loads((out / adapter.CONFIG).read_text())
    return (
        probed(load_file(out / adapter.WEIGHTS), config["lora_alpha"] / config["r"]),
        config,
        lora.problems,
    )


@pytest.mark.parametrize("pipeline", slow_except(DENOISERS, "FluxPipeline", "WanPipeline"))
def test_each_style_is_imported_with_the_same_deltas_and_rank(tmp_path, pipeline):
    parts = [FAMILIES[pipeline].denoiser] + ["transformer_2"] * (pipeline == "WanPipeline")
    denoisers = {part: skeleton(pipeline) for part in parts}
    trained = write_adapter(tmp_path / "a", pipeline, denoisers, "(?<!to_k)$")
    for style in ("diffusers", "comfy", "kohya"):
        export(tmp_path / "a", tmp_path / style, style, "fp32", None)
    for place in ("diffusers", "comfy", "kohya", f"a/{adapter.WEIGHTS}"):
        found, config, problems = imported(tmp_path / place, pipeline, denoisers, tmp_path / "back")
        assert (len(found), config["r"], problems) == (len(trained) // 2, RANK, [])
        assert_deltas(found, trained)


def kohya_flux():
    """Fused matrices with one A, a modulation layer, and several ranks and alphas."""
    torch.manual_seed(0)
    out = {}
    for name, rows, rank in (
        ("double_blocks_0_img_attn_qkv", 3, 4),
        ("double_blocks_0_img_mod_lin", 6, 2),
        ("single_blocks_1_linear1", 7, 4),
    ):
        out[f"lora_unet_{name}.lora_down.weight"] = torch.randn(rank, 3072).bfloat16()
        out[f"lora_unet_{name}.lora_up.weight"] = torch.randn(rows * 3072, rank).half()
        out[f"lora_unet_{name}.alpha"] = torch.tensor(rows)
    return out


def test_a_kohya_file_is_imported_as_diffusers_reads_it(tmp_path):
    state, denoisers = kohya_flux(), {"transformer": skeleton("FluxPipeline")}
    path = write_tensors(tmp_path / "x", state | {"lora_te1_mlp_fc1.alpha": torch.ones(())})
    found, _, (problem,) = imported(path, "FluxPipeline", denoisers, tmp_path / "back")
    expected = diffusers.FluxPipeline.lora_state_dict({n: one.float() for n, one in state.items()})
    torch.testing.assert_close(found, probed(expected), rtol=1e-4, atol=1e-3)
    assert problem.endswith("lora_te1_mlp_fc1.alpha")


def test_a_lora_that_does_not_fit_is_refused(tmp_path):
    state, denoisers = kohya_flux(), {"transformer": skeleton("FluxPipeline")}
    first, dice = next(iter(state)), random.Random(0)
    cases = [
        (state | {"x.dora_scale": torch.ones(1)}, "DoRA"),
        (state | {first: state[first] / 0}, "NaN"),
        ({first: state[first]}, "lacks one"),
        ({"other.lora_A.weight": torch.ones(1)}, "no tensor"),
    ]
    for _ in range(30):
        shape = dice.choices([0, 2, 4], k=dice.randint(1, 4))
        cases.append((state | {dice.choice(list(state)): torch.ones(shape)}, "cannot be used"))
    for tensors, cause in cases:
        with pytest.raises(YetoError, match=cause):
            imported(
                write_tensors(tmp_path / "x", tensors), "FluxPipeline", denoisers, tmp_path / "b"
            )


@pytest.mark.parametrize(
    "pipeline, style, prefix, layers",
    [
        (
            "CogVideoXPipeline",
            "comfy",
            "diffusion_model.blocks.1.",
            "q k v attn_out ff_proj ff_out",
        ),
        (
            "HunyuanVideoPipeline",
            "kohya",
            "lora_unet_double_blocks_1_img_",
            "attn_qkv attn_proj mlp_0 mlp_2 mlp_fc1 mlp_fc2",
        ),
    ],
)
def test_layers_have_the_names_that_comfyui_looks_for(tmp_path, pipeline, style, prefix, layers):
    write_adapter(tmp_path / "a", pipeline, {"transformer": skeleton(pipeline)})
    keys = load_file(export(tmp_path / "a", tmp_path / "out", style, "fp32", None)[0])
    found = {key.removeprefix(prefix).split(".")[0] for key in keys if key.startswith(prefix)}
    assert found == set(layers.split())


def test_the_delivered_flux_file_is_not_fused_and_has_the_trained_strength(tmp_path):
    trained = write_adapter(
        tmp_path / "a", "FluxPipeline", {"transformer": skeleton("FluxPipeline")}
    )
    add_comfyui_files(tmp_path / "a")
    assert_deltas(probed(load_file(tmp_path / "a/comfyui/lora.safetensors")), trained)
