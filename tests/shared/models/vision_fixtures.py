# SPDX-License-Identifier: Apache-2.0
"""Tiny random models that take images, with tokenizer, chat template and processor files."""

import copy
import json
import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from shared.models.chat_fixtures import make_tokenizer
from shared.models.family_fixtures import PUBLISHED, _randomize

VISION_FAMILIES = (
    "qwen3_5", "qwen3_vl", "gemma3", "gemma4", "gemma4_unified", "idefics3", "qwen2_vl",
    "qwen2_5_vl", "mistral3", "pixtral",
)  # fmt: skip
VARIANTS = ("qwen3_5_moe", "qwen3_vl_moe", "smolvlm", "ministral3", "llava")
_MODEL_TYPES = {"ministral3": "mistral3", "pixtral": "llava"}

_TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' }}"
    "{% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}"
    "{% if part.type == 'image' %}MARKER{% else %}{{ part.text }}{% endif %}"
    "{% endfor %}{% endif %}{{ '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)


def picture(width: int, height: int, seed: int = 0) -> Image.Image:
    noise = np.random.default_rng(seed).integers(0, 256, (height, width, 3), dtype=np.uint8)
    return Image.fromarray(noise)


# Each of these gives: text config, wrapper config, special tokens, marker, processor config.


def _qwen(family):
    text = PUBLISHED[family.replace("_vl", "")].text | dict(head_dim=16)
    # Each of the three axes has frequencies that are high enough to matter.
    text["rope_parameters"] = dict(
        rope_type="default", rope_theta=100.0, mrope_section=[3, 3, 2], mrope_interleaved=True,
        partial_rotary_factor=1.0,
    )  # fmt: skip
    tower = PUBLISHED["qwen3_5"].wrapper["vision_config"]
    if "_vl" in family:
        tower = tower | dict(depth=2, deepstack_visual_indexes=[0])
    tokens = dict(
        vision_start_token="<|vision_start|>", image_token="<|image_pad|>",
        vision_end_token="<|vision_end|>", video_token="<|video_pad|>",
    )  # fmt: skip
    images = dict(
        image_processor_type="Qwen2VLImageProcessor", patch_size=2, merge_size=2,
        size=dict(shortest_edge=32, longest_edge=384),
    )  # fmt: skip
    processor = dict(processor_class="Qwen3VLProcessor", image_processor=images)
    return text, dict(vision_config=tower), tokens, "".join([*tokens.values()][:3]), processor


def _qwen2(family):
    _, _, tokens, marker, _ = _qwen("qwen3_vl")
    rope = dict(rope_type="default", rope_theta=100.0, mrope_section=[1, 2, 1])
    text = PUBLISHED["qwen2"].text | dict(rope_parameters=rope)
    tower = dict(depth=2, num_heads=2, patch_size=2)
    if family == "qwen2_vl":
        tower |= dict(embed_dim=16, hidden_size=32)
    else:
        tower |= dict(hidden_size=16, intermediate_size=24, out_hidden_size=32)
        tower |= dict(window_size=8, fullatt_block_indexes=[1])
    images = dict(
        image_processor_type="Qwen2VLImageProcessor", patch_size=2, min_pixels=32, max_pixels=384
    )
    name = "Qwen2VLProcessor" if family == "qwen2_vl" else "Qwen2_5_VLProcessor"
    wrapper = dict(vision_config=tower, tie_word_embeddings=True)
    return text, wrapper, tokens, marker, dict(processor_class=name, image_processor=images)


def _pixtral(family):
    text, wrapper = PUBLISHED["mistral3"].text, PUBLISHED["mistral3"].wrapper
    wrapper = wrapper | dict(vision_config=wrapper["vision_config"] | dict(image_size=16))
    if family == "ministral3":  # It scales queries by their position, here from the 16th on.
        rope = dict(
            rope_type="yarn", rope_theta=100.0, factor=64.0, original_max_position_embeddings=16,
            llama_4_scaling_beta=0.1,
        )  # fmt: skip
        text = text | dict(model_type="ministral3", rope_parameters=rope)
    if family == "pixtral":
        wrapper |= dict(vision_feature_layer=-1, vision_feature_select_strategy="full")
    tokens = dict(image_token="[IMG]", image_break_token="[IMG_BREAK]", image_end_token="[IMG_END]")
    images = dict(
        image_processor_type="PixtralImageProcessor", size=dict(longest_edge=16),
        patch_size=dict(height=2, width=2),
    )  # fmt: skip
    processor = dict(processor_class="PixtralProcessor", image_processor=images, patch_size=2)
    if family != "pixtral":
        processor["spatial_merge_size"] = 2
    return text, wrapper, tokens, "[IMG]", processor


def _llava(family):
    """It uses the output of the tower's last layer but one."""
    tower = PUBLISHED["gemma3"].wrapper["vision_config"] | dict(
        model_type="clip_vision_model", num_hidden_layers=2, patch_size=4
    )
    images = dict(
        image_processor_type="CLIPImageProcessor", size=dict(shortest_edge=8),
        crop_size=dict(height=8, width=8),
    )  # fmt: skip
    processor = dict(
        processor_class="LlavaProcessor", image_processor=images, patch_size=4,
        num_additional_image_tokens=1, vision_feature_select_strategy="default",
    )  # fmt: skip
    text = PUBLISHED["llama"].text | dict(model_type="llama")
    return text, dict(vision_config=tower), dict(image_token="<image>"), "<image>", processor


def _gemma3(family):
    tokens = dict(
        boi_token="<start_of_image>", eoi_token="<end_of_image>", image_token="<image_soft_token>"
    )
    images = dict(image_processor_type="Gemma3ImageProcessor", size=dict(height=8, width=8))
    processor = dict(processor_class="Gemma3Processor", image_processor=images, image_seq_length=4)
    return PUBLISHED[family].text, PUBLISHED[family].wrapper, tokens, tokens["boi_token"], processor


def _gemma4(family):
    tokens = dict(
        boi_token="<|image>", eoi_token="<image|>", image_token="<|image|>", boa_token="<|audio>",
        eoa_token="<audio|>", audio_token="<|audio|>", video_token="<|video|>",
    )  # fmt: skip
    name = family.title().replace("_", "")
    images = dict(
        image_processor_type=f"{name}ImageProcessor", patch_size=2, pooling_kernel_size=2,
        max_soft_tokens=70,
    )  # fmt: skip
    places = "position_embedding_size" if family == "gemma4" else "mm_posemb_size"
    tower = PUBLISHED[family].wrapper["vision_config"] | {places: 140, "pooling_kernel_size": 2}
    wrapper = PUBLISHED[family].wrapper | dict(vision_config=tower)
    processor = dict(processor_class=f"{name}Processor", image_processor=images)
    return PUBLISHED[family].text, wrapper, tokens, "<|image|>", processor


def _smolvlm(family):
    tokens = dict(
        image_token="<image>", fake_image_token="<fake_token_around_image>",
        global_image_token="<global-img>", end_of_utterance_token="<end_of_utterance>",
    ) | {f"tile{r}{c}_token": f"<row_{r}_col_{c}>" for r in (1, 2) for c in (1, 2)}  # fmt: skip
    name = "Idefics3" if family == "idefics3" else "SmolVLM"
    images = dict(
        image_processor_type=f"{name}ImageProcessor", size=dict(longest_edge=16),
        max_image_size=dict(longest_edge=8),
    )  # fmt: skip
    tower = PUBLISHED["gemma3"].wrapper["vision_config"]
    wrapper = dict(vision_config=tower, scale_factor=2, pad_token_id=None)
    processor = dict(processor_class=f"{name}Processor", image_processor=images, image_seq_len=4)
    return PUBLISHED["llama"].text | dict(model_type="llama"), wrapper, tokens, "<image>", processor


def make_vision_model(folder: Path, family: str, **changes) -> Path:
    """Saves a model of this `model_type` in float32. `changes` go to the text config."""
    from transformers import AutoConfig, AutoModelForImageTextToText

    prefixes = {
        "qwen2": _qwen2, "qwen3": _qwen, "gemma3": _gemma3, "gemma4": _gemma4, "llava": _llava,
        ("mistral3", "ministral3", "pixtral"): _pixtral, ("idefics3", "smolvlm"): _smolvlm,
    }  # fmt: skip
    describe = next(one for prefix, one in prefixes.items() if family.startswith(prefix))
    text, wrapper, tokens, marker, processor = copy.deepcopy(describe(family))
    tokenizer = make_tokenizer("chatml")
    tokenizer.add_tokens(list(tokens.values()), special_tokens=True)
    tokenizer.chat_template = _TEMPLATE.replace("MARKER", marker)
    tokenizer.save_pretrained(folder)
    path = folder / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"extra_special_tokens": tokens}))

    ends = {"bos_token_id": None, "eos_token_id": tokenizer.eos_token_id, "pad_token_id": None}
    kind = _MODEL_TYPES.get(family, family)
    config = AutoConfig.for_model(kind, text_config=ends | text | changes, **wrapper)
    for name, token in tokens.items():
        if hasattr(config, f"{name}_id"):
            setattr(config, f"{name}_id", tokenizer.convert_tokens_to_ids(token))
    torch.manual_seed(0)
    model = AutoModelForImageTextToText.from_config(config)
    _randomize(model)
    model.save_pretrained(folder)  # With the older tensor names of the published files.
    if describe is _qwen2:  # The published config has no `text_config`.
        stored = json.loads((folder / "config.json").read_text())
        flat = stored.pop("text_config") | stored
        rope = flat.pop("rope_parameters")
        flat["rope_theta"] = rope["rope_theta"]
        flat["rope_scaling"] = dict(type="mrope", mrope_section=rope["mrope_section"])
        (folder / "config.json").write_text(json.dumps(flat))

    if describe is not _gemma4:  # Only the newest models have all settings in one file.
        images = processor.pop("image_processor")
        (folder / "preprocessor_config.json").write_text(json.dumps(images))
    (folder / "processor_config.json").write_text(json.dumps(processor))
    return folder


def as_generated(model, inputs):
    """Unlike its `generate` and Gemma 4's design, the unified model looks ahead in all layers."""
    if model.config.model_type != "gemma4_unified":
        return inputs
    types = inputs["mm_token_type_ids"]
    masks = model.create_masks_for_generate(
        model.config, torch.empty(*types.shape, 1), None, None, None, types
    )
    return {**inputs, "attention_mask": masks}


def whole_processor(folder: Path):
    """The processor that the files name, without its parts for video, which need torchvision."""
    from unittest.mock import patch

    import transformers

    stored = json.loads((folder / "processor_config.json").read_text())
    name = stored.pop("processor_class").replace("SmolVLM", "Idefics3")  # It needs num2words.
    if name == "PixtralProcessor":
        kind = _pixtral_processor_class()
    else:
        kind = getattr(transformers, name.replace("Unified", ""))
    if "Unified" in name:
        images = _unified_image_processor(folder)
    else:
        images = transformers.AutoImageProcessor.from_pretrained(folder, backend="pil")
    parts = dict.fromkeys(kind.get_attributes()) | dict(
        image_processor=images, tokenizer=transformers.AutoTokenizer.from_pretrained(folder)
    )
    with patch.object(kind, "check_argument_for_proper_class"):
        return kind(**stored | parts)


def _pixtral_processor_class():
    """Its module takes one function from a module that needs torchvision. Pillow's has it too."""
    from importlib import import_module

    package = "transformers.models.pixtral"
    name = f"{package}.image_processing_pixtral"
    sys.modules[name] = import_module(f"{package}.image_processing_pil_pixtral")
    try:
        return import_module(f"{package}.processing_pixtral").PixtralProcessor
    finally:
        del sys.modules[name]


def _unified_image_processor(folder: Path):
    """The library's own code for cutting and joining patches, with Pillow for resizing."""
    import ast
    import math

    import transformers

    path = "models/gemma4_unified/image_processing_gemma4_unified.py"
    tree = ast.parse((Path(transformers.__file__).parent / path).read_text())
    tree.body = [node for node in tree.body if isinstance(node, ast.FunctionDef)]
    library = {"torch": torch, "math": math}
    exec(compile(tree, path, "exec"), library)  # The module itself imports torchvision.

    class Unified(transformers.Gemma4ImageProcessorPil):
        def _preprocess(self, *args, **kwargs):
            out, joined = super()._preprocess(*args, **kwargs), []
            for patches, places, count in zip(*out.values(), strict=True):
                real = places[:, 0] >= 0
                merged = library["patches_merge"](patches[real], places[real], int(count))
                joined.append(library["pad_along_first_dim"](*merged, self.max_soft_tokens))
            pixels, places = map(torch.stack, zip(*joined, strict=True))
            out.update(pixel_values=pixels, image_position_ids=places)
            return out

    return Unified.from_pretrained(folder)
