# SPDX-License-Identifier: Apache-2.0
"""Tiny random models that take images, with tokenizer, chat template and processor files."""

import copy
import json
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from shared.models.chat_fixtures import make_tokenizer
from shared.models.family_fixtures import PUBLISHED, _randomize

VISION_FAMILIES = ("qwen3_5", "qwen3_vl", "gemma3", "gemma4", "gemma4_unified", "idefics3")
VARIANTS = ("qwen3_5_moe", "qwen3_vl_moe", "smolvlm")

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

    describe = {"qwen3_": _qwen, "gemma3": _gemma3, "gemma4": _gemma4}.get(family[:6], _smolvlm)
    text, wrapper, tokens, marker, processor = copy.deepcopy(describe(family))
    tokenizer = make_tokenizer("chatml")
    tokenizer.add_tokens(list(tokens.values()), special_tokens=True)
    tokenizer.chat_template = _TEMPLATE.replace("MARKER", marker)
    tokenizer.save_pretrained(folder)
    path = folder / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"extra_special_tokens": tokens}))

    ends = {"bos_token_id": None, "eos_token_id": tokenizer.eos_token_id, "pad_token_id": None}
    config = AutoConfig.for_model(family, text_config=ends | text | changes, **wrapper)
    for name, token in tokens.items():
        if hasattr(config, f"{name}_id"):
            setattr(config, f"{name}_id", tokenizer.convert_tokens_to_ids(token))
    torch.manual_seed(0)
    model = AutoModelForImageTextToText.from_config(config)
    _randomize(model)
    model.save_pretrained(folder)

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
