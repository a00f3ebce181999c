# SPDX-License-Identifier: Apache-2.0
"""A model's own processor: the tokens that stand for an image, and its inputs to the vision tower.

It always resizes with Pillow, so all machines get the same pixels and none needs PyTorch or
torchvision for it.
"""

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto import _core
from yeto.errors import YetoError, first_line, install_hint
from yeto.text._image_limits import ImageLimits
from yeto.text._image_limits import Size as Size
from yeto.text.tokenizer import TEMPLATE_FOLDER, optional_json

# At the limits of Qwen (16,384) and Pixtral (up to 4,096), one photo would not fit into a sequence.
_DEFAULT_TOKENS = 1024
# A result's `size` includes --image-max-pixels, for servers. This key keeps the one of training.
_TRAINED_SIZE = "yeto_size_after_max_pixels"
_GEMMA4_TOKENS = (70, 140, 280, 560, 1120)  # Its processor takes no other limits.


@dataclass(frozen=True)
class ImageInput:
    """An image of an example. It takes the place of `tokens` tokens with the id `token_id`. Images
    with the same `key` are equal. `pixels` decodes it, and may be called from any thread."""

    key: str
    tokens: int
    token_id: int
    pixels: Callable[[], dict[str, Any]] = field(compare=False)


class _Family(ABC):
    """What differs between the processors of Transformers."""

    processor_class: str
    image_class: str
    inputs: tuple[str, ...]  # The arguments of the model's `get_image_features`.
    stored_arguments: tuple[str, ...] = ("image_seq_len", "image_seq_length")
    default_tokens: int | None = None

    def limit(self, processor: Any, tokens: int | None) -> dict[str, Any]:
        """The settings with which an image has at most `tokens`, or else as few as possible."""
        return {}

    def uncapped_tokens(self, processor: Any) -> int | None:
        """The processor's own limit, if Yeto's default is lower."""
        return None

    @abstractmethod
    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        """What `replace_image_token` reads of the image processor's output."""

    def image_processor(self, folder: Path) -> Any:
        import transformers

        return getattr(transformers, self.image_class).from_pretrained(folder)

    def processor(self, folder: Path, tokenizer: Any, limits: ImageLimits) -> Any:
        """Without its parts for video and audio, which need more packages."""
        import transformers

        whole = getattr(transformers, self.processor_class)
        kind: Any = type(whole.__name__, (whole,), {"check_argument_for_proper_class": _accept})
        parts = dict.fromkeys(whole.get_attributes())
        parts |= {"image_processor": self.image_processor(folder), "tokenizer": tokenizer}
        stored = optional_json(folder / "processor_config.json")
        return kind(**parts, **{k: v for k, v in stored.items() if k in self.stored_arguments})


class _Qwen(_Family):
    image_class = "Qwen2VLImageProcessorPil"
    inputs = ("pixel_values", "image_grid_thw")
    default_tokens = _DEFAULT_TOKENS

    def __init__(self, processor_class: str) -> None:
        self.processor_class = processor_class

    def limit(self, processor: Any, tokens: int | None) -> dict[str, Any]:
        images = processor.image_processor
        area = (tokens or math.inf) * (images.patch_size * images.merge_size) ** 2
        # Despite their names, both are numbers of pixels.
        return {"size": {k: min(images.size[k], area) for k in ("shortest_edge", "longest_edge")}}

    def uncapped_tokens(self, processor: Any) -> int | None:
        images = processor.image_processor
        tokens = images.size["longest_edge"] / (images.patch_size * images.merge_size) ** 2
        return math.ceil(tokens) if tokens > _DEFAULT_TOKENS else None

    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        import numpy as np

        patches = processor.image_processor.get_number_of_image_patches(size[1], size[0], {})
        return {"image_grid_thw": np.array([[patches]])}


class _Gemma3(_Family):
    processor_class, image_class = "Gemma3Processor", "Gemma3ImageProcessorPil"
    inputs = ("pixel_values",)

    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        return {"num_crops": [0]}

    def image_processor(self, folder: Path) -> Any:
        images = super().image_processor(folder)
        images.do_pan_and_scan = False  # Gemma3Processor ignores the stored setting too.
        return images


class _Gemma4(_Family):
    processor_class, image_class = "Gemma4Processor", "Gemma4ImageProcessorPil"
    inputs = ("pixel_values", "image_position_ids")

    def limit(self, processor: Any, tokens: int | None) -> dict[str, Any]:
        if tokens is None:
            return {}
        fitting = (count for count in _GEMMA4_TOKENS if count <= tokens)
        return {"max_soft_tokens": max(fitting, default=_GEMMA4_TOKENS[0])}

    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        counts = processor._get_num_multimodal_tokens(image_sizes=[size[::-1]])
        return {"num_soft_tokens_per_image": counts.num_image_tokens}


class _Gemma4Unified(_Gemma4):
    def image_processor(self, folder: Path) -> Any:
        """Its own needs torchvision. That one joins k × k patches, which gives the same as cutting
        patches that are k times as wide."""
        images = super().image_processor(folder)
        images.patch_size *= images.pooling_kernel_size
        images.pooling_kernel_size = 1
        return images


class _SmolVLM(_Family):
    """SmolVLM2's classes only add video to these."""

    processor_class, image_class = "Idefics3Processor", "Idefics3ImageProcessorPil"
    inputs = ("pixel_values", "pixel_attention_mask")

    def limit(self, processor: Any, tokens: int | None) -> dict[str, Any]:
        if tokens is None:
            return {}
        # An image becomes up to side × side tiles, and one more that shows all of it.
        side = math.isqrt(max(0, tokens // processor.image_seq_len - 1))
        if side < 2:
            return {"do_image_splitting": False}
        images = processor.image_processor
        edge = side * images.max_image_size["longest_edge"]
        return {"size": {"longest_edge": min(edge, images.size["longest_edge"])}}

    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        _, rows, columns = processor.image_processor.get_number_of_image_patches(*size[::-1], {})
        return {"rows": [[rows]], "cols": [[columns]]}


class _Llava(_Family):
    processor_class = "LlavaProcessor"
    inputs = ("pixel_values",)
    stored_arguments = (
        "image_token",
        "patch_size",
        "num_additional_image_tokens",
        "vision_feature_select_strategy",
    )

    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        import numpy as np

        crop = processor.image_processor.crop_size
        return {"pixel_values": np.empty((1, 3, crop["height"], crop["width"]), np.uint8)}

    def image_processor(self, folder: Path) -> Any:
        import transformers

        # A checkpoint may name LLaVA's own class, which can pad an image to a square.
        return transformers.AutoImageProcessor.from_pretrained(
            folder, backend="pil", trust_remote_code=False
        )

    def processor(self, folder: Path, tokenizer: Any, limits: ImageLimits) -> Any:
        processor = super().processor(folder, tokenizer, limits)
        if not (processor.patch_size and processor.image_processor.crop_size):
            raise ValueError("it has no patch_size or no crop_size")
        return processor


class _PixtralProcessor:
    """Stands in for the library's, which cannot be imported without torchvision. A token covers a
    square of `token_side` pixels."""

    image_token = "[IMG]"

    def __init__(self, image_processor: Any, tokenizer: Any, token_side: int) -> None:
        self.image_processor = image_processor
        self.tokenizer = tokenizer
        self.token_side = token_side
        self.image_token_id = tokenizer.convert_tokens_to_ids(self.image_token)
        self.image_token_ids = [self.image_token_id]
        if self.image_token_id in (None, tokenizer.unk_token_id):
            raise ValueError(f"the tokenizer lacks {self.image_token}")

    def replace_image_token(self, layout: dict[str, Any], image_idx: int) -> str:
        rows, columns = (side // self.token_side for side in layout["image_sizes"][image_idx])
        if not rows or not columns:
            raise ValueError("it is too narrow for one row of tokens")
        return "[IMG_BREAK]".join([self.image_token * columns] * rows) + "[IMG_END]"


class _Pixtral(_Family):
    image_class = "PixtralImageProcessorPil"
    inputs = ("pixel_values", "image_sizes")
    default_tokens = _DEFAULT_TOKENS

    def limit(self, processor: Any, tokens: int | None) -> dict[str, Any]:
        if tokens is None:
            return {}
        edge = math.isqrt(tokens) * processor.token_side
        return {"size": {"longest_edge": min(edge, processor.image_processor.size["longest_edge"])}}

    def uncapped_tokens(self, processor: Any) -> int | None:
        edge = processor.image_processor.size["longest_edge"]
        tokens = math.ceil(edge / processor.token_side) ** 2
        return tokens if tokens > _DEFAULT_TOKENS else None

    def layout(self, processor: Any, size: Size) -> dict[str, Any]:
        import numpy as np
        from transformers.models.pixtral import image_processing_pil_pixtral as library

        images = processor.image_processor
        shape = np.empty((0, size[1], size[0]))
        resized = library.get_resize_output_image_size(
            shape, images.size["longest_edge"], images.patch_size, library.ChannelDimension.FIRST
        )
        return {"image_sizes": [resized]}

    def processor(self, folder: Path, tokenizer: Any, limits: ImageLimits) -> Any:
        config = optional_json(folder / "config.json")
        patch = config["vision_config"].get("patch_size", 16)
        merge = config.get("spatial_merge_size", 2) if config["model_type"] == "mistral3" else 1
        images = self.image_processor(folder)
        # LLaMA-Factory resizes to whole patches, and the projector drops an odd row or column.
        images.patch_size = patch if limits.follows_llama_factory else patch * merge
        return _PixtralProcessor(images, tokenizer, patch * merge)


# A model of type llava can have any tower.
_LLAVA_TOWERS = {"clip_vision_model": _Llava(), "pixtral": _Pixtral()}
MODEL_TYPES: dict[str, _Family] = {
    "qwen2_vl": _Qwen("Qwen2VLProcessor"),
    "qwen2_5_vl": _Qwen("Qwen2_5_VLProcessor"),
    **dict.fromkeys(
        ("qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe"), _Qwen("Qwen3VLProcessor")
    ),
    "mistral3": _Pixtral(),
    "llava": _Llava(),
    "gemma3": _Gemma3(),
    "gemma4": _Gemma4(),
    "gemma4_unified": _Gemma4Unified(),
    **dict.fromkeys(("idefics3", "smolvlm"), _SmolVLM()),
}


class ImageProcessor:
    """The processor in a model's `folder`, with --image-max-tokens, --image-max-pixels and
    --conventions applied. Raises YetoError if the model takes no images here, or cannot keep the
    limit.

    A chat template writes `marker` for each image. `overrides` are the image processor's settings
    that the limit has changed.
    """

    def __init__(
        self,
        folder: Path | str,
        max_tokens: int | str | None = None,
        max_pixels: int | None = None,
        conventions: str | None = None,
    ) -> None:
        self._folder = Path(folder)
        self._family = family = _family_of(self._folder)
        limit = None if max_tokens is None else int(max_tokens)
        self._limits = limits = ImageLimits(limit, max_pixels, conventions)
        self._processor = processor = _load(self._folder, family, limits)
        images = processor.image_processor
        if max_pixels:
            images.size = getattr(images, _TRAINED_SIZE, images.size)
        self.overrides = family.limit(
            processor, family.default_tokens if limits.is_default else limit
        )
        processor.image_processor = type(images).from_dict(self._changed(images.to_dict()))
        self.marker: str = processor.image_token
        self.marker_id: int = processor.image_token_id
        self.token_id: int = processor.image_token_ids[0]
        self._token: str = processor.tokenizer.convert_ids_to_tokens(self.token_id)
        # Gemma 4 is closest to its limit with these proportions.
        if (
            limit is not None
            and not family.default_tokens
            and (least := self.tokens((1000, 700))) > limit
        ):
            raise YetoError(
                "E_CONFLICT",
                f"this model needs {least} tokens for an image",
                f"--image-max-tokens {limit}",
                f"use at least {least}",
            )

    @property
    def settings(self) -> dict[str, Any]:
        """All of the processor's settings. No library's version changes it."""
        return {path.name: optional_json(path) for path in self._files()} | self.overrides

    def expansion(self, size: Size) -> str:
        """What replaces the marker before a text is tokenized. Raises ValueError if the processor
        does not take such an image."""
        layout = self._family.layout(self._processor, self._resize_steps(size)[-1])
        return str(self._processor.replace_image_token(layout, image_idx=0))

    def tokens(self, size: Size) -> int:
        """How many tokens of the expansion are `token_id`. The others are delimiters."""
        return self.expansion(size).count(self._token)

    def pixels(self, image: Any) -> dict[str, Any]:
        """The model's inputs for a Pillow image in RGB, as NumPy arrays."""
        return self._processed(self._resized(image))

    def _resize_steps(self, size: Size) -> list[Size]:
        return self._limits.resize_steps(size, isinstance(self._family, _Qwen))

    def _resized(self, image: Any) -> Any:
        for size in self._resize_steps(image.size):
            if size != image.size:
                image = image.resize(size)
        return image

    def _processed(self, image: Any) -> dict[str, Any]:
        arrays = self._processor.image_processor([[image]], return_tensors="np")
        return {name: arrays[name] for name in self._family.inputs if name in arrays}

    def scaled_down(self, image: Any) -> Any:
        """An image from which an engine's processor makes the same `pixels`. For Qwen it has the
        size that the model sees."""
        image = self._resized(image)
        if not isinstance(self._family, _Qwen):
            return image
        images, inputs = self._processor.image_processor, self._processed(image)
        _, height, width = (inputs["image_grid_thw"][0] * images.patch_size).tolist()
        small = image.resize((width, height), images.resample)
        is_same = all(inputs[k].tobytes() == v.tobytes() for k, v in self._processed(small).items())
        return small if is_same else image

    def image(self, key: str, size: Size, load: Callable[[], Any]) -> ImageInput:
        """`load` gives the Pillow image of this size when its pixels are needed."""
        return ImageInput(key, self.tokens(size), self.token_id, lambda: self.pixels(load()))

    def write(self, folder: Path) -> None:
        """Adds what AutoProcessor needs to a folder that has the tokenizer."""
        for path in self._files():
            config = optional_json(path)
            if path.name == "preprocessor_config.json":
                config = self._for_servers(config)
            elif "image_processor" in config:
                config["image_processor"] = self._for_servers(config["image_processor"])
            _write_edited(path, config, folder)
        # AutoProcessor prefers this file to the template that was trained.
        legacy = self._folder / "chat_template.json"
        if (folder / TEMPLATE_FOLDER).exists():  # It refuses a folder with both.
            (folder / legacy.name).unlink(missing_ok=True)
        elif legacy.is_file():
            config = optional_json(legacy)
            if (trained := folder / "chat_template.jinja").is_file():
                config["chat_template"] = trained.read_text(encoding="utf-8")
            _write_edited(legacy, config, folder)

    def _files(self) -> list[Path]:
        return sorted(self._folder.glob("*processor_config.json"))

    def _changed(self, config: dict[str, Any]) -> dict[str, Any]:
        outdated = ("min_pixels", "max_pixels", _TRAINED_SIZE)  # They would win over Qwen's "size".
        return {key: config[key] for key in config if key not in outdated} | self.overrides

    def _for_servers(self, config: dict[str, Any]) -> dict[str, Any]:
        """Only Qwen's processor can limit an image's area. It rounds a little differently."""
        config = self._changed(config)
        if (pixels := self._limits.image_max_pixels) and isinstance(self._family, _Qwen):
            size = config[_TRAINED_SIZE] = config["size"]
            longest = max(size["shortest_edge"], min(size["longest_edge"], pixels))
            config["size"] = size | {"longest_edge": longest}
        return config


def default_limit_warnings(folder: Path) -> list[str]:
    """Says if the default limit makes images smaller than the parent's processor in `folder`."""
    family = _family_of(folder)
    tokens = family.uncapped_tokens(_load(folder, family, ImageLimits()))
    if tokens is None:
        return []
    return [
        f"the parent's processor allows {tokens:,} tokens per image, but this run scales images "
        f"down to at most {_DEFAULT_TOKENS:,}; pass --image-max-tokens {tokens} to keep that size"
    ]


def _write_edited(original: Path, config: dict[str, Any], folder: Path) -> None:
    """Copies a JSON file into `folder`, and edits the keys in which `config` differs."""
    text = _core.edit_json(original.read_bytes().decode(), json.dumps(config))
    (folder / original.name).write_bytes(text.encode())


def _tower_type(config: dict[str, Any]) -> str:
    return str((config.get("vision_config") or {}).get("model_type", "clip_vision_model"))


def image_refusal(config: dict[str, Any]) -> str:
    """Why a model with this config.json takes no images; empty if it does."""
    kind = config.get("model_type", "unknown")
    if kind not in MODEL_TYPES:
        return f"images are not supported for {kind} models, only for {', '.join(MODEL_TYPES)}"
    if kind == "llava" and (tower := _tower_type(config)) not in _LLAVA_TOWERS:
        return f"images are not supported for llava models with a {tower} tower"
    return ""


def _family_of(folder: Path) -> _Family:
    config = optional_json(folder / "config.json")
    kind = config.get("model_type")
    if image_refusal(config) or not config.get("vision_config"):
        raise YetoError(
            "E_MODEL",
            image_refusal(config) or f"a model of type {kind} cannot read images",
            str(folder),
            "use a supported model, with its vision tower",
        )
    return _LLAVA_TOWERS[_tower_type(config)] if kind == "llava" else MODEL_TYPES[str(kind)]


def qwen2_vl_processor(folder: Path) -> Any:
    """Qwen2VLProcessor for text and images, without torchvision. Raises YetoError."""
    return _load(folder, _Qwen("Qwen2VLProcessor"), ImageLimits())


def _load(folder: Path, family: _Family, limits: ImageLimits) -> Any:
    try:
        import transformers

        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        return family.processor(folder, tokenizer, limits)
    except ImportError as error:
        what = "images need Transformers and Pillow"
        raise YetoError("E_SETUP", what, first_line(error), install_hint("launcher")) from error
    except Exception as error:  # The library raises many kinds.
        raise YetoError(
            "E_MODEL",
            f"the model's image processor cannot be loaded: {first_line(error)}",
            str(folder),
            "copy the tokenizer and all *processor_config.json files of the original model there",
        ) from error


def _accept(*_: Any) -> None:
    """Replaces the check that a processor has all its parts."""
