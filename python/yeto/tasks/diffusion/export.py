# SPDX-License-Identifier: Apache-2.0
"""Writes an adapter with the module names that Diffusers, ComfyUI or kohya's scripts expect."""

import re
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from yeto import _core
from yeto.errors import YetoError
from yeto.tasks.diffusion import adapter
from yeto.tasks.diffusion.adapter import Factors
from yeto.tasks.diffusion.families import find_family
from yeto.tasks.diffusion.family import Family

_BLOCK_NUMBER = re.compile(r"(.*(?:blocks|layers|refiner))\.(\d+)\.")
_NOISE_RANGES = {"transformer": "_high_noise", "transformer_2": "_low_noise"}


def export(
    folder: Path, out: Path, style: str, dtype: str, family_file: str | None, rounding: str = "auto"
) -> list[Path]:
    """One file for each denoiser. Raises YetoError."""
    family = find_family(adapter.read_settings(folder).pipeline, {}, family_file)
    name = "pytorch_lora_weights" if style == "diffusers" else "lora"
    if rounding != "auto" and dtype != "fp16":
        raise YetoError("E_CONFLICT", "--rounding requires --dtype fp16", hint="remove --rounding")
    return _write(styled_files(folder, family, style, dtype, rounding), out, name)


def _write(files: Mapping[str, bytes], out: Path, name: str) -> list[Path]:
    adapter.new_folder(out)
    for ending, content in files.items():
        (out / f"{name}{ending}").write_bytes(content)
    return [out / f"{name}{ending}" for ending in files]


def add_comfyui_files(folder: Path) -> None:
    """In a subfolder, because Diffusers loads a folder only if it has a single weight file. The
    names that ComfyUI has for a family of the user's own are unknown."""
    if not (settings := adapter.read_settings(folder)).own_family:
        family = find_family(settings.pipeline, {}, None)
        _write(
            styled_files(folder, family, family.delivered_style, "fp32"), folder / "comfyui", "lora"
        )


def styled_files(
    folder: Path, family: Family, style: str, dtype: str, rounding: str = "auto"
) -> dict[str, bytes]:
    """The content of each denoiser's file, by the ending of its name. Raises YetoError."""
    if style != "diffusers" and style not in family.export_styles:
        hint = f"use --style {' or '.join(['diffusers', *family.export_styles])}"
        raise YetoError("E_CONFLICT", f"{family.pipeline} has no {style} style", hint=hint)
    metadata = {"format": "pt"}
    settings = adapter.read_settings(folder)
    if trigger := settings.trigger_word:
        metadata["modelspec.trigger_phrase"] = trigger
    factors, out = adapter.read_factors(folder), {}
    has_two = len(factors) > 1 or settings.untrained_denoisers
    for denoiser, modules in factors.items():
        tensors = {
            n: np.asarray(t, np.float32, order="C")
            for n, t in styled(family, modules, style).items()
        }
        if dtype == "fp16":
            tensors = _to_fp16(tensors, rounding)
        ending = f"{_NOISE_RANGES[denoiser] if has_two else ''}.safetensors"
        out[ending] = adapter.serialize(tensors, metadata)
    return out


def _to_fp16(tensors: Mapping[str, np.ndarray], rounding: str) -> dict[str, np.ndarray]:
    """Prints how much of the B matrices is kept: they start at zero, so they carry the update."""
    b_rounder = _core.Rounder(rounding)
    other_rounder = _core.Rounder(rounding)
    out = {}
    for name, tensor in tensors.items():
        is_b = name.endswith((".lora_B.weight", ".lora_up.weight"))
        rounder = b_rounder if is_b else other_rounder
        flat = tensor.reshape(-1)
        encoded = rounder.encode(name, 0, flat, np.zeros_like(flat), bf16=False)
        out[name] = encoded.view(np.float16).reshape(tensor.shape)
        if not np.isfinite(out[name]).all():
            raise YetoError("E_MODEL", "the values overflow fp16", name, "use --dtype fp32")
    sys.stderr.write(f"the adapter's file is {b_rounder.summary()}\n")  # stdout lists the files.
    return out


def styled(family: Family, modules: Mapping[str, Factors], style: str) -> dict[str, np.ndarray]:
    """The tensors of one denoiser's file. Their scale is 1, so a stored alpha is the rank."""
    if style == "diffusers":
        prefix, down, up = f"{family.denoiser}.", "lora_A", "lora_B"
    else:
        prefix, down, up = family.export_styles[style]
        # Each of the two programs skips the other's names.
        also = (
            _with_names(modules, family.comfy_names)
            if style == "kohya" and family.comfy_names
            else {}
        )
        modules = _with_names(modules, family.names_for(style)) | also
    out: dict[str, np.ndarray] = {}
    for name, (a, b) in modules.items():
        key = prefix + (name.replace(".", "_") if prefix.endswith("_") else name)
        out |= {f"{key}.{down}.weight": a, f"{key}.{up}.weight": b}
        if down == "lora_down":
            out[f"{key}.alpha"] = np.array(len(a))
    return out


def original_name(name: str, names: Mapping[str, str]) -> tuple[str, list[str]] | None:
    """What `names` calls a module's matrix, and all modules whose rows that matrix has."""
    block = _BLOCK_NUMBER.match(name)
    theirs = names.get(f"{block[1]}.N.{name[block.end() :]}") if block else None
    if block is None or theirs is None:
        return (names[name], [name]) if name in names else None
    number = f".{block[2]}."
    parts = [ours.replace(".N.", number) for ours in names if names[ours] == theirs]
    return theirs.replace(".N.", number), parts


def _with_names(modules: Mapping[str, Factors], names: Mapping[str, str]) -> dict[str, Factors]:
    out = {}
    for name, (a, _) in modules.items():
        theirs, parts = original_name(name, names) or (name, [name])
        if theirs not in out:
            out[theirs] = _fused(parts, modules, width=a.shape[1])
    return out


def _fused(parts: list[str], modules: Mapping[str, Factors], width: int) -> Factors:
    """The adapter of one matrix that has the rows of all `parts`: the A matrices stacked, and the B
    matrices on a diagonal. A part without an adapter gets rows of zeros."""
    rows = []
    for part in parts:
        # Queries, keys and values are as wide as their input, and the MLP four times as wide.
        unadapted = np.zeros((0, width)), np.zeros((width * (4 if "mlp" in part else 1), 0))
        rows.append(modules.get(part, unadapted))
    diagonal = [
        [b if i == j else np.zeros((len(b), len(a))) for j, (a, _) in enumerate(rows)]
        for i, (_, b) in enumerate(rows)
    ]
    return np.concatenate([a for a, _ in rows]), np.block(diagonal)
