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
from yeto.text.tokenizer import TEMPLATE_FOLDER, optional_json

Size = tuple[int, int]  # Width and height in pixels.

# Qwen's own limit is 16,384 tokens, at which one photo would not fit into a sequence.
_QWEN_TOKENS = 1024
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


class _Qwen(_Family):
    processor_class, image_class = "Qwen3VLProcessor", "Qwen2VLImageProcessorPil"
    inputs = ("pixel_values", "image_grid_thw")

    def limit(self, processor: Any, tokens: int | None) -> dict[str, Any]:
        images = processor.image_processor
        area = (tokens or _QWEN_TOKENS) * (images.patch_size * images.merge_size) ** 2
        # Despite their names, both are numbers of pixels.
        return {"size": {k: min(images.size[k], area) for k in ("shortest_edge", "longest_edge")}}

    def uncapped_tokens(self, processor: Any) -> int | None:
        images = processor.image_processor
        tokens = images.size["longest_edge"] / (images.patch_size * images.merge_size) ** 2
        return math.ceil(tokens) if tokens > _QWEN_TOKENS else None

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


MODEL_TYPES: dict[str, _Family] = {
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen3_vl_moe"), _Qwen()),
    "gemma3": _Gemma3(),
    "gemma4": _Gemma4(),
    "gemma4_unified": _Gemma4Unified(),
    **dict.fromkeys(("idefics3", "smolvlm"), _SmolVLM()),
}


class ImageProcessor:
    """The processor in a model's `folder`, with --image-max-tokens applied. Raises YetoError if the
    model takes no images here, or cannot keep the limit.

    A chat template writes `marker` for each image. `overrides` are the image processor's settings
    that the limit has changed.
    """

    def __init__(self, folder: Path | str, max_tokens: int | str | None = None) -> None:
        self._folder = Path(folder)
        self._family = _family_of(self._folder)
        self._processor = processor = _load(self._folder, self._family)
        limit = None if max_tokens is None else int(max_tokens)
        self.overrides = self._family.limit(processor, limit)
        images = processor.image_processor
        processor.image_processor = type(images).from_dict(self._changed(images.to_dict()))
        self.marker: str = processor.image_token
        self.marker_id: int = processor.image_token_id
        self.token_id: int = processor.image_token_ids[0]
        self._token: str = processor.tokenizer.convert_ids_to_tokens(self.token_id)
        # Gemma 4 is closest to its limit with these proportions.
        if limit is not None and (least := self.tokens((1000, 700))) > limit:
            raise YetoError(
                "E_CONFLICT",
                f"this model needs {least} tokens for an image",
                f"--image-max-tokens {limit}",
                f"use at least {least}",
            )

    @property
    def settings(self) -> dict[str, Any]:
        """All that decides tokens and pixels. No library's version changes it."""
        return {path.name: optional_json(path) for path in self._files()} | self.overrides

    def expansion(self, size: Size) -> str:
        """What replaces the marker before a text is tokenized. Raises ValueError if the processor
        does not take such an image."""
        layout = self._family.layout(self._processor, size)
        return str(self._processor.replace_image_token(layout, image_idx=0))

    def expansion_ids(self, size: Size) -> list[int]:
        text = self.expansion(size)
        return list(self._processor.tokenizer.encode(text, add_special_tokens=False))

    def tokens(self, size: Size) -> int:
        """How many tokens of the expansion are `token_id`. The others are delimiters."""
        return self.expansion(size).count(self._token)

    def pixels(self, image: Any) -> dict[str, Any]:
        """The model's inputs for a Pillow image in RGB, as NumPy arrays."""
        arrays = self._processor.image_processor([[image]], return_tensors="np")
        return {name: arrays[name] for name in self._family.inputs if name in arrays}

    def scaled_down(self, image: Any) -> Any:
        """An image with the same `pixels`. For Qwen it has the size that the model sees."""
        if not isinstance(self._family, _Qwen):
            return image
        images, inputs = self._processor.image_processor, self.pixels(image)
        _, height, width = (inputs["image_grid_thw"][0] * images.patch_size).tolist()
        small = image.resize((width, height), images.resample)
        is_same = all(inputs[k].tobytes() == v.tobytes() for k, v in self.pixels(small).items())
        return small if is_same else image

    def image(self, key: str, size: Size, load: Callable[[], Any]) -> ImageInput:
        """`load` gives the Pillow image of this size when its pixels are needed."""
        return ImageInput(key, self.tokens(size), self.token_id, lambda: self.pixels(load()))

    def write(self, folder: Path) -> None:
        """Adds what AutoProcessor needs to a folder that has the tokenizer."""
        for path in self._files():
            config = optional_json(path)
            if path.name == "preprocessor_config.json":
                config = self._changed(config)
            elif "image_processor" in config:
                config["image_processor"] = self._changed(config["image_processor"])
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
        older = ("min_pixels", "max_pixels")  # They would win over Qwen's "size".
        return {key: config[key] for key in config if key not in older} | self.overrides


def _default_limit_warnings(folder: Path) -> list[str]:
    """Says if the default limit makes images smaller than the parent's processor in `folder`."""
    family = _family_of(folder)
    tokens = family.uncapped_tokens(_load(folder, family))
    if tokens is None:
        return []
    return [
        f"the parent's processor allows {tokens:,} tokens per image, but this run scales images "
        f"down to at most {_QWEN_TOKENS:,}; pass --image-max-tokens {tokens} to keep that size"
    ]


def _write_edited(original: Path, config: dict[str, Any], folder: Path) -> None:
    """Copies a JSON file into `folder`, and edits the keys in which `config` differs."""
    text = _core._edit_json(original.read_bytes().decode(), json.dumps(config))
    (folder / original.name).write_bytes(text.encode())


def _family_of(folder: Path) -> _Family:
    config = optional_json(folder / "config.json")
    kind = config.get("model_type")
    if kind not in MODEL_TYPES or not config.get("vision_config"):
        reason = "is not supported with" if config.get("vision_config") else "cannot read"
        raise YetoError(
            "E_MODEL",
            f"a model of type {kind} {reason} images",
            str(folder),
            "use Qwen3.5, Qwen3-VL, Gemma 3, Gemma 4 or SmolVLM, with its vision tower",
        )
    return MODEL_TYPES[kind]


def _load(folder: Path, family: _Family) -> Any:
    """The processor without its parts for video and audio, which need more packages."""
    try:
        import transformers

        whole = getattr(transformers, family.processor_class)
        kind: Any = type(whole.__name__, (whole,), {"check_argument_for_proper_class": _accept})
        parts = dict.fromkeys(whole.get_attributes()) | {
            "image_processor": family.image_processor(folder),
            "tokenizer": transformers.AutoTokenizer.from_pretrained(
                folder, trust_remote_code=False
            ),
        }
        stored = optional_json(folder / "processor_config.json")
        return kind(**parts, **{k: v for k, v in stored.items() if k.startswith("image_seq_len")})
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
