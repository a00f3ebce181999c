# SPDX-License-Identifier: Apache-2.0
"""The files of a diffusion adapter; see docs/formats/diffusion_adapter.md. Needs no PyTorch."""

import io
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, asdict, dataclass, fields
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file, save

from yeto.errors import YetoError, first_line
from yeto.learner.model.lora_scale import plain_alpha
from yeto.learner.model.tensor_file import pack_header, parse_header
from yeto.learner.options import Options
from yeto.tasks.diffusion.family import Size
from yeto.text.tokenizer import optional_json

SCHEMA = "yeto.diffusion-adapter/1"
WEIGHTS = "adapter_model.safetensors"
CONFIG, SETTINGS = "adapter_config.json", "diffusion.json"
METADATA = "lora_adapter_metadata"

Factors = tuple[np.ndarray, np.ndarray]  # A and B, whose product B @ A is added to a weight.


@dataclass(frozen=True)
class Settings:
    """What sampling and export need to know of the training."""

    model: str
    model_revision: str | None
    pipeline: str
    denoisers: list[str]  # Those with an adapter.
    own_family: bool  # Whether --diffusion-adapter was used.
    first_frame: bool
    width: int
    height: int
    frames: int
    fps: float
    trigger_word: str | None
    clip_skip: int = 1
    max_token_length: int = 75
    model_files: Sequence[str] = ()
    prediction_type: str | None = None
    zero_terminal_snr: bool = False
    model_path: str | None = None  # A digest, like each of `model_files`.
    guidance: float | None = None  # With which RL has drawn its images.
    untrained_denoisers: Sequence[str] = ()

    @property
    def size(self) -> Size:
        return Size(self.width, self.height, self.frames)


def write_config(folder: Path, options: Options, settings: Settings, targets: list[str]) -> None:
    """All files but the weights."""
    lora = {
        "r": options.lora_r,
        "lora_alpha": plain_alpha(options),
        "use_rslora": False,
        "target_modules": targets,
    }
    files = {
        CONFIG: {"peft_type": "LORA", "base_model_name_or_path": settings.model, **lora},
        SETTINGS: {"schema": SCHEMA, **asdict(settings)},
        f"{METADATA}.json": {f"{d}.{key}": lora[key] for d in settings.denoisers for key in lora},
    }
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")


def write_weights(folder: Path, tensors: dict[str, np.ndarray]) -> None:
    """After `write_config`. Without the metadata, Diffusers would take alpha to be the rank."""
    metadata = {"format": "pt", METADATA: (folder / f"{METADATA}.json").read_text("utf-8")}
    (folder / WEIGHTS).write_bytes(serialize(tensors, metadata))


def serialize(tensors: dict[str, np.ndarray], metadata: dict[str, str]) -> bytes:
    """A safetensors file. The library would put the metadata in a random order, and equal adapters
    must have equal digests."""
    content = save(tensors)
    start, entries = parse_header(io.BytesIO(content))
    return pack_header({"__metadata__": metadata, **entries}) + content[start:]


def read_settings(folder: Path) -> Settings:
    if not (folder / SETTINGS).is_file():
        hint = "pass the --output of yeto launch --model-kind diffusion"
        what = f"this is not a diffusion adapter: it has no {SETTINGS}"
        raise YetoError("E_NOT_FOUND", what, str(folder), hint)
    stored = optional_json(folder / SETTINGS)
    if stored.get("schema") != SCHEMA:
        what = f"the adapter has the schema {stored.get('schema')}, and this version reads {SCHEMA}"
        raise YetoError("E_NOT_IN_BUILD", what, str(folder), "update Yeto")
    try:
        stored = {f.name: f.default for f in fields(Settings) if f.default is not MISSING} | stored
        return Settings(*(stored[field.name] for field in fields(Settings)))
    except KeyError as error:
        raise _damaged(folder, error) from error


def read_factors(folder: Path, strength: float = 1) -> dict[str, dict[str, Factors]]:
    """By denoiser and module. The adapter's scale and `strength` are folded into B."""
    config: Mapping[str, Any] = optional_json(folder / CONFIG)
    out: dict[str, dict[str, Factors]] = {}
    try:
        rank = math.sqrt(config["r"]) if config.get("use_rslora") else config["r"]
        scale = np.float32(strength * config["lora_alpha"] / rank)
        tensors = load_file(folder / WEIGHTS)
        for module in sorted({name.rpartition(".lora_")[0] for name in tensors}):
            denoiser, _, name = module.partition(".")
            a, b = (tensors[f"{module}.lora_{side}.weight"] for side in "AB")
            out.setdefault(denoiser, {})[name] = a, scale * b
    except (OSError, KeyError, TypeError, SafetensorError) as error:
        raise _damaged(folder, error) from error
    return out


def _damaged(folder: Path, error: Exception) -> YetoError:
    what = f"the adapter is damaged or incomplete: {first_line(error)}"
    return YetoError("E_DAMAGED", what, str(folder), "check it with yeto verify, and copy it again")


def new_folder(path: Path) -> None:
    """Raises YetoError unless `path` is an empty folder, or can be made one."""
    hint = "choose another --out"
    try:
        path.mkdir(parents=True, exist_ok=True)
        if any(path.iterdir()):
            raise YetoError("E_CONFLICT", "the output folder is not empty", str(path), hint)
    except OSError as error:
        what = f"the output folder cannot be made: {error.strerror}"
        raise YetoError("E_IO", what, str(path), hint) from error
