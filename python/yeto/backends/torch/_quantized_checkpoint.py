# SPDX-License-Identifier: Apache-2.0
"""Shows a quantized checkpoint to Transformers' loader as the plain model that it stands for.

The values come from the decoder of `yeto merge`. Transformers' quantizer classes are not used: that
of bitsandbytes cannot load fused experts, that of MXFP4 cannot train in 4 bits, and that of FP8
misreads matrices that end inside a block, as DeepSeek-V3's do.
"""

import math
import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import torch

from yeto import _core
from yeto.backends.pretrained import load_config
from yeto.learner.base import BaseFolder, stored_format

_DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
_VALUES_PER_CALL = 1 << 20


@dataclass(frozen=True)
class DequantizedSlice:
    """Reads like a slice of safetensors, in float32. `stored` has the checkpoint's own slices."""

    weight: "_core.ModelWeight"
    stored: Mapping[str, Any]

    def get_shape(self) -> list[int]:
        return self.weight.shape

    def get_dtype(self) -> str:
        return self.weight.dtype

    def __getitem__(self, index: Any) -> torch.Tensor:
        return dequantize(self.weight, torch.float32)[index]

    def part(self, suffix: str) -> torch.Tensor | None:
        """The stored tensor whose name is the weight's with this suffix."""
        found = self.stored.get(self.weight.name + suffix)
        return None if found is None else found[...]


def dtype_of(weight: "_core.ModelWeight") -> torch.dtype:
    """The type in which a plain model stores this quantized weight."""
    return _DTYPES[weight.dtype]


def dequantize(weight: "_core.ModelWeight", dtype: torch.dtype) -> torch.Tensor:
    values = torch.empty(math.prod(weight.shape), dtype=torch.float32, device="cpu")
    flat = values.numpy()

    def fill(first: int) -> None:
        piece = flat[first : first + _VALUES_PER_CALL]
        piece[:] = weight.dequantize(first, len(piece))

    with ThreadPoolExecutor(torch.get_num_threads()) as pool:
        list(pool.map(fill, range(0, len(flat), _VALUES_PER_CALL)))
    return values.view(weight.shape).to(dtype)


def quantized_weights(base: BaseFolder) -> dict[str, "_core.ModelWeight"]:
    weights = _core.model_weights(str(base.path)) if stored_format(base) else []
    return {weight.name: weight for weight in weights if weight.is_quantized}


def from_pretrained(loader: Any, base: BaseFolder, **settings: Any) -> Any:
    """`loader.from_pretrained` for a plain or quantized checkpoint. The model has plain layers."""
    settings["trust_remote_code"] = base.code
    settings["use_kernels"] = False  # Else a model on a GPU downloads and runs code from the Hub.
    if not stored_format(base):
        return loader.from_pretrained(base.path, **settings)
    from transformers import modeling_utils

    original = modeling_utils.convert_and_load_state_dict_in_model
    quantized = quantized_weights(base)

    def load(model: Any, state_dict: Any, **more: Any) -> Any:
        tensors = {name: state_dict[name] for name in base.tensors if name not in quantized}
        for name, weight in quantized.items():
            tensors[name] = DequantizedSlice(weight, state_dict)
        return original(model, tensors, **more)

    with (
        patch.object(modeling_utils, "convert_and_load_state_dict_in_model", load),
        # Each of the library's reader threads would hold a weight in float32.
        patch.dict(os.environ, HF_DEACTIVATE_ASYNC_LOAD="1"),
    ):
        return loader.from_pretrained(base.path, config=load_config(base), **settings)
