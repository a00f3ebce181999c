# SPDX-License-Identifier: Apache-2.0
"""The LoRA adapter: its values, the layers that use them, and its files in PEFT's layout."""

import hashlib
import json
import math
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
from safetensors.numpy import load_file, save_file

from yeto.errors import YetoError
from yeto.learner.lora_init import initial_values
from yeto.learner.model.lora_scale import plain_alpha
from yeto.learner.options import Options


@dataclass
class LoraLinear:
    """`base(x) + scale * x Aᵀ Bᵀ`. `Adapter.bind` sets the factors and the seed of each pass."""

    base: Any
    scale: float
    dropout: float
    a: Any = None
    b: Any = None
    seed: int | None = None  # None: no dropout

    def __call__(self, x: Any) -> Any:
        kept, scale = x, self.scale
        if self.dropout and self.seed is not None:
            # With a key of its own, a checkpointed block draws the same mask both times.
            kept = x * mx.random.bernoulli(1 - self.dropout, x.shape, key=mx.random.key(self.seed))
            scale /= 1 - self.dropout
        narrow = kept @ self.a.astype(x.dtype).T
        return self.base(x) + narrow @ (scale * self.b).astype(x.dtype).T


class Adapter:
    """The values lie in one float32 NumPy vector, in which the syncer's client reads and writes.
    MLX gets a copy for each step. `modules` are PEFT's `target_modules`, and `bases` has the frozen
    layers that they select, each with its shape."""

    def __init__(
        self, options: Options, modules: list[str], bases: Mapping[str, tuple[Any, tuple[int, int]]]
    ) -> None:
        self._options, self.modules = options, modules
        rank = options.lora_r
        self.scale = plain_alpha(options) / rank
        self.layers: dict[str, LoraLinear] = {}
        self._shapes: dict[str, tuple[int, int]] = {}
        for name, (base, (outputs, inputs)) in bases.items():
            self.layers[name] = LoraLinear(base, self.scale, options.lora_dropout)
            self._shapes[tensor_name(name, "A")] = rank, inputs
            self._shapes[tensor_name(name, "B")] = outputs, rank
        *self._cuts, size = accumulate(map(math.prod, self._shapes.values()))
        self.values = np.empty(size, np.float32)
        self.tensors = self.named(self.values)
        for name, tensor in self.tensors.items():
            tensor[...] = initial_values(options.seed, name, tensor.shape)

    def named(self, vector: Any) -> dict[str, Any]:
        """Views of a NumPy or MLX vector that is laid out like `values`, by PEFT's names."""
        parts = (np if isinstance(vector, np.ndarray) else mx).split(vector, self._cuts)
        pairs = zip(self._shapes.items(), parts, strict=True)
        return {name: part.reshape(shape) for (name, shape), part in pairs}

    def bind(self, vector: Any, draw: str | None = None) -> None:
        """Makes the layers compute with this MLX vector. `draw` names a training pass; together
        with --seed and the seat it decides the dropout masks."""
        options, tensors = self._options, self.named(vector)
        for name, layer in self.layers.items():
            layer.a, layer.b = tensors[tensor_name(name, "A")], tensors[tensor_name(name, "B")]
            text = f"{options.seed} {options.seat or 0} {draw} {name}".encode()
            seed = int.from_bytes(hashlib.sha256(text).digest()[:7], "little")
            layer.seed = None if draw is None else seed

    def save(self, folder: Path, base_reference: str, trained: bool) -> None:
        """Writes PEFT's two files, and reads the weights back. Raises YetoError (E_DAMAGED)."""
        options = self._options
        config = {
            "base_model_name_or_path": base_reference,
            "bias": "none",
            "inference_mode": True,
            "lora_alpha": plain_alpha(options),
            "lora_dropout": options.lora_dropout,
            "peft_type": "LORA",
            "r": options.lora_r,
            "target_modules": self.modules,
            "task_type": "CAUSAL_LM",
            "use_dora": False,
            "use_rslora": False,
        }
        config_file, weights = folder / "adapter_config.json", folder / "adapter_model.safetensors"
        config_file.write_text(json.dumps(config, indent=2), encoding="utf-8")
        save_file(self.tensors, weights, {"format": "pt"})
        shutil.copymode(config_file, weights)  # safetensors lets only the owner read its file.
        saved = load_file(weights)
        for name, tensor in self.tensors.items():
            if not np.array_equal(saved.get(name, ()), tensor, equal_nan=True):
                what = f"the saved values of {name} differ from the trained values"
                raise YetoError("E_DAMAGED", what, str(weights))
        if trained and not any(saved[tensor_name(name, "B")].any() for name in self.layers):
            raise YetoError(
                "E_DAMAGED",
                "every LoRA B matrix is zero after training, so the adapter has no effect",
                str(weights),
                "check --inner-lr and the loss in metrics.jsonl",
            )


def tensor_name(layer: str, factor: str) -> str:
    """PEFT's name for the factor "A" or "B" of a layer."""
    return f"base_model.model.{layer}.lora_{factor}.weight"
