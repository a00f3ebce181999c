# SPDX-License-Identifier: Apache-2.0
"""The header of a safetensors file: tensors, FP8 scales and metadata. Needs no PyTorch."""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from safetensors import SafetensorError, safe_open

from yeto.errors import YetoError, first_line
from yeto.learner.base import weight_shapes
from yeto.learner.model import tensor_file

_FLOATS = ("F64", "F32", "F16", "BF16", "F8_E4M3", "F8_E5M2")
_FP8_CODE_OF_128 = {"F8_E4M3": 0x70, "F8_E5M2": 0x58}
_SCALES = ("scale_weight", "weight_scale")
# Markers, and scales of activations, which only an FP8 matrix product needs.
_FP8_EXTRAS = ("scaled_fp8", "comfy_quant", "scale_input", "input_scale")
_OTHER_QUANTIZATION = re.compile(r"\.(qweight|absmax|_data|weight_scale_\w+|pre_quant_scale)$")
_NAMED = 6


@dataclass(frozen=True)
class Stored:
    """A tensor in a file. Its value is the stored one times `scale`."""

    path: Path
    key: str
    dtype: str
    shape: tuple[int, ...]
    scale: "Stored | None" = None


def read_header(path: Path) -> tuple[dict[str, Stored], dict[str, str]]:
    """The tensors and the metadata. Raises YetoError (E_MODEL) with the cause."""
    try:
        shapes = weight_shapes(path)
        with safe_open(path, "np") as file:
            tensors = {
                key: Stored(path, key, file.get_slice(key).get_dtype(), shape)
                for key, shape in shapes.items()
            }
            return tensors, file.metadata() or {}
    except SafetensorError as error:
        what = f"the weight file is damaged: {first_line(error)}"
        raise YetoError("E_MODEL", what, str(path), "download it again") from error
    except YetoError as error:
        if kind := _other_format(path):
            hint = "download the .safetensors version"
            raise YetoError("E_MODEL", f"this is {kind}", str(path), hint) from error
        raise


def _other_format(path: Path) -> str | None:
    try:
        with path.open("rb") as file:
            start = file.read(9)
    except OSError:
        return None
    if start.startswith(b"GGUF"):
        return "a GGUF file, whose quantized weights cannot be trained"
    if start.startswith((b"PK\x03\x04", b"\x80\x02\x8a")):
        return "a pickle file, which could run code when it is loaded"
    return "a web page, not weights" if start.lower().startswith((b"<!doc", b"<html")) else None


def with_scales(tensors: Mapping[str, Stored]) -> dict[str, Stored]:
    """The weights, each with its FP8 scale. Raises YetoError for any other quantization."""
    hint = (
        "use 16- or 32-bit weights, or FP8 with one scale per tensor or row; "
        "--base-quantization nf4 quantizes them while loading"
    )
    out = dict(tensors)
    for name, one in tensors.items():
        layer, _, leaf = name.rpartition(".")
        is_packed = leaf in ("weight", *_SCALES) and one.dtype not in _FLOATS
        if is_packed or _OTHER_QUANTIZATION.search(name):
            what = f"the weights have an unsupported quantization: {one.key} is {one.dtype}"
            raise YetoError("E_MODEL", what, str(one.path), hint)
        if leaf in _FP8_EXTRAS:
            del out[name]
        elif (weight := out.get(f"{layer}.weight")) and leaf in _SCALES:
            count = math.prod(one.shape)
            if weight.scale or not (count == 1 or (count,) == one.shape[:1] == weight.shape[:1]):
                what = f"the scale {one.key} {list(one.shape)} does not fit {list(weight.shape)}"
                raise YetoError("E_MODEL", what, str(one.path), hint)
            out[f"{layer}.weight"] = replace(weight, scale=out.pop(name))
        elif weight and weight.dtype.startswith("F8") and "scale" in leaf:
            what = f"{one.key} is an unknown kind of FP8 scale"
            raise YetoError("E_MODEL", what, str(one.path), hint)
    return out


def fills_fp8_range(tensor: Stored) -> bool:
    """Whether an FP8 tensor has a magnitude of 128 or more. Trained weights are far smaller, but
    a scale brings their largest to the format's limit, which is 448 or 57,344."""
    import numpy as np

    offset = tensor_file.read_header(tensor.path)[tensor.key].offset
    codes = np.fromfile(tensor.path, np.uint8, math.prod(tensor.shape), offset=offset)
    return bool((codes & 0x7F).max(initial=0) >= _FP8_CODE_OF_128[tensor.dtype])


def listed(names: Iterable[str]) -> str:
    """For a message. Of names that differ only in numbers, one stands for all; and of a long list,
    each prefix is shown."""
    every = sorted(names)
    kinds = sorted({re.sub(r"\d+", "", name): name for name in reversed(every)}.values())
    firsts = sorted({name[:10]: name for name in reversed(kinds)}.values())
    shown = sorted({*firsts[: 2 * _NAMED], *kinds[: max(0, _NAMED - len(firsts))]})
    more = len(every) - len(shown)
    return ", ".join(shown) + (f" and {more:,} more" if more else "")
