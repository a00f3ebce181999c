# SPDX-License-Identifier: Apache-2.0
"""Saves a fully trained model as its base is stored: the same class, tensor names and precision.

What was not trained is copied from the base's files: towers, buffers, and tensors that
Transformers does not load, such as those for multi-token prediction. The weights of a quantized
base are saved dequantized.
"""

import copy
import json
import os
import re
import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from yeto import _core
from yeto._model_config import text_part
from yeto.backends.pretrained import load_config
from yeto.backends.serving import write_json
from yeto.backends.torch._quantized_checkpoint import dequantize, dtype_of, quantized_weights
from yeto.backends.torch._rounding import ResultRounding
from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.log import log
from yeto.tasks.causal_lm.model import tensor_kind

SHARD_BYTES = "5GB"
# Frozen tensors up to this size, such as routers' biases, travel with the checkpoint.
FROZEN_BYTES_MAX = 8 << 20
_DTYPE_NAMES = {torch.float32: "F32", torch.bfloat16: "BF16", torch.float16: "F16"}
# A server needs these to load a multimodal model.
_PROCESSOR_FILES = ("*processor_config.json", "chat_template.json")
# Added tokens and --untie change these.
_CHANGED_SETTINGS = ("vocab_size", "vocab_size_per_layer_input", "tie_word_embeddings")


def stored_dtype(base: BaseFolder) -> torch.dtype:
    """The precision that a base's config names for its weights."""
    for config in (base.config, text_part(base.config)):
        stored = getattr(torch, str(config.get("dtype") or config.get("torch_dtype")), None)
        if isinstance(stored, torch.dtype):
            return stored
    return torch.float32


class WholeModel:
    """Relates the trained parameters of a model to the tensors in its base's files."""

    def __init__(self, adapted: TrainableModel, base: BaseFolder) -> None:
        from safetensors import safe_open
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import (
            WeightConverter,
            WeightRenaming,
            rename_source_key,
        )

        self._adapted, self._base = adapted, base
        self._model = model = adapted.model
        files = [safe_open(base.path / name, framework="pt") for name in base.weight_files]
        self._files = {name: file for file in files for name in file.keys()}
        self._quantized = quantized_weights(base)
        self._names = dict.fromkeys(base.tensors if self._quantized else self._files)
        conversions = get_model_conversion_mapping(model)
        self._renamings = [c for c in conversions if isinstance(c, WeightRenaming)]
        converters = [c for c in conversions if isinstance(c, WeightConverter)]
        names = dict(
            zip(map(id, adapted.parameters or adapted.tensors), adapted.names, strict=True)
        )
        if adapted.stored:
            names = {id(p): name for name, p in model.named_parameters() if p.requires_grad}
        # From the model's names to ours. A tied head has the name of the embedding.
        self._trained = {
            name: names[id(parameter)]
            for name, parameter in model.named_parameters(remove_duplicate=False)
            if id(parameter) in names
        }
        state = model.state_dict()
        self._whole: dict[str, str] = {}  # stored tensors that are one trained tensor each
        self._parts: dict[str, str] = {}  # those that the model fuses or splits, by `_key`
        self._untrained: list[str] = []
        for stored in self._names:
            name, converted = rename_source_key(
                stored, self._renamings, converters, model.base_model_prefix, state
            )
            if name not in state:
                name, converted = rename_source_key(stored, [], [], model.base_model_prefix, state)
            if name not in self._trained:
                self._untrained.append(stored)
            elif converted:
                self._parts[self._key(stored)] = stored
            else:
                self._whole[stored] = self._trained[name]

    def as_stored(self) -> TrainableModel:
        """The model with unset float32 tensors in the names and shapes of the base's files, where
        Transformers renames or fuses them. Megatron's converters use these."""
        names = sorted({*self._first_stored().values(), *self._parts.values()})
        if names == self._adapted.names:
            return self._adapted
        tensors = [torch.nn.Parameter(torch.empty(self._empty(name).shape)) for name in names]
        kinds = list(map(tensor_kind, names))
        return replace(self._adapted, names=names, tensors=tensors, kinds=kinds, stored=True)

    def _first_stored(self) -> dict[str, str]:
        """One stored name for each trained tensor. A tied head may be stored too."""
        ordered = sorted(self._whole, key=lambda stored: tensor_kind(stored) != "head")
        return {self._whole[stored]: stored for stored in ordered}

    def dtypes(self) -> set[torch.dtype]:
        """The types in which the trained tensors are stored."""
        return {self._empty(name).dtype for name in (*self._whole, *self._parts.values())}

    def rounded(self) -> set[str]:
        """Trained tensors of which `write_for_engine` keeps no part in a higher precision."""
        precise, names = self._precise(), set(self._adapted.names)
        if not precise.isdisjoint(self._parts.values()):
            names &= set(self._whole.values())
        return names - precise - {self._whole[name] for name in precise & self._whole.keys()}

    def _precise(self) -> set[str]:
        """The stored tensors that have a higher precision than the others."""
        usual = min(one.itemsize for one in self.dtypes())
        return {name for name in self._names if self._empty(name).itemsize > usual}

    def is_stored_as_trained(self) -> bool:
        """Whether the trained tensors alone, under their own names and in the config's precision,
        are the whole model. Otherwise `yeto export` needs `write_layout`."""
        from transformers.core_model_loading import revert_weight_conversion

        trained = self._empty_tensors()
        return (
            self._trained.keys() == self._model.state_dict().keys()
            and not any(name.endswith(".weight") for name in self._untrained)
            and len(self.dtypes()) == 1
            and not self._parts
            and revert_weight_conversion(self._model, dict(trained)).keys() == trained.keys()
        )

    def write_layout(self, folder: Path) -> bool:
        """Tells `yeto export` where each stored tensor lies in the trained ones. False if one is
        not a consecutive part of them. See docs/formats/checkpoint.md."""
        from safetensors.torch import save_file

        trained = self._empty_tensors()
        owners = {tensor.untyped_storage(): name for name, tensor in trained.items()}
        with _KeepViews():
            views = dict(self._stored_values(trained))
        entries = {}
        for name, view in views.items():
            dtype = self._empty(name).dtype if name in self._names else stored_dtype(self._base)
            owner = owners.get(view.untyped_storage())
            if owner is None or not view.is_contiguous() or dtype not in _DTYPE_NAMES:
                return False
            entries[name] = {
                "dtype": _DTYPE_NAMES[dtype],
                "shape": list(view.shape),
                "from": owner,
                "first": view.storage_offset(),
            }
        base = "@".join(filter(None, (self._base.public_name, self._base.revision)))
        layout = {"base": base, "trained": entries, "frozen": self._untrained}
        (folder / "yeto_export_layout.json").write_text(json.dumps(layout), encoding="utf-8")
        if sum(self._empty(name).nbytes for name in self._untrained) <= FROZEN_BYTES_MAX:
            frozen = {name: self._read(name).clone() for name in self._untrained}
            save_file(frozen, folder / "yeto_export_frozen.bin")
        return True

    def _empty_tensors(self) -> dict[str, torch.Tensor]:
        parts = self._adapted.slices or self._adapted.tensors
        return {
            name: torch.empty(tuple(part.shape), device="meta")
            for name, part in zip(self._adapted.names, parts, strict=True)
        }

    def write_config(self, folder: Path, dtype: torch.dtype | None = None) -> None:
        """Writes the files that say how the weights are to be read. `dtype` replaces the base's."""
        base, model = self._base, self._model
        folder.mkdir(parents=True, exist_ok=True)
        config = copy.deepcopy(base.config)
        config.setdefault("architectures", [type(model).__name__.removeprefix("FSDP")])
        if not (config.get("dtype") or config.get("torch_dtype")):
            smallest = min(self.dtypes(), key=lambda one: one.itemsize)
            config["dtype"] = str(smallest).removeprefix("torch.")
        before = load_config(base)
        for part, original, loaded in (
            (config, before, model.config),
            (text_part(config), before.get_text_config(), model.config.get_text_config()),
        ):
            part.pop("quantization_config", None)
            for key in _CHANGED_SETTINGS:
                if getattr(loaded, key, None) != getattr(original, key, None):
                    part[key] = getattr(loaded, key)
            for key in part.keys() & {"dtype", "torch_dtype"} if dtype else ():
                part[key] = str(dtype).removeprefix("torch.")
        stored = (base.path / "config.json").read_bytes().decode()
        edited = _core.edit_json(stored, json.dumps(config, indent=2))
        (folder / "config.json").write_bytes(edited.encode())
        patterns = (*_PROCESSOR_FILES, "generation_config.json", *base.code_files())
        for path in (path for pattern in patterns for path in base.path.glob(pattern)):
            shutil.copyfile(path, folder / path.name)

    def write(self, folder: Path, values: Mapping[str, torch.Tensor], must_differ: bool) -> None:
        """Writes the model with the trained `values`, one file in memory at a time, and reads each
        file again. Raises YetoError (E_DAMAGED)."""
        from transformers.utils.hub import convert_file_size_to_int

        self.write_config(folder)
        files = _WeightFiles(folder, convert_file_size_to_int(SHARD_BYTES))
        rounding = ResultRounding()
        changed = False
        for name, value in self._stored_values(values):
            before = self._read(name) if name in self._names else None
            dtype = stored_dtype(self._base) if before is None else before.dtype
            value = rounding.convert(name, value, dtype, before)
            check_tensor(folder, name, value, None)
            changed = changed or (before is not None and not torch.equal(before, value))
            files.add(name, value)
        if must_differ and not changed:
            raise YetoError(
                "E_DAMAGED",
                "the saved model equals the base model: the updates are too small for its "
                "precision",
                str(folder),
                "check --inner-lr and the loss in metrics.jsonl",
            )
        for name in self._untrained:
            files.add(name, self._read(name))
        files.close()
        if summary := rounding.summary():
            log.info(f"the saved weights are {summary}")

    def write_for_engine(
        self, folder: Path, values: Mapping[str, torch.Tensor], dtype: torch.dtype
    ) -> None:
        """As `write`, but in `dtype` and without any check. Tensors that the base stores in a
        higher precision than the others keep it. It rounds to nearest, as the trainer's forward
        pass does, so that the engine samples from the policy that is trained."""
        from transformers.utils.hub import convert_file_size_to_int

        self.write_config(folder, dtype)
        files = _WeightFiles(folder, convert_file_size_to_int(SHARD_BYTES), verify=False)
        precise = self._precise()
        for name, value in self._stored_values(values):
            value = value.detach().to("cpu", torch.float32 if name in precise else dtype, copy=True)
            files.add(name, value.contiguous())
        for name in self._untrained:
            files.add(name, self._read(name))
        files.close()

    def _stored_values(
        self, values: Mapping[str, torch.Tensor]
    ) -> Iterator[tuple[str, torch.Tensor]]:
        """The trained values in the layout of the files. Fused experts are split block by block."""
        from transformers.core_model_loading import revert_weight_conversion

        if self._adapted.stored:
            first = self._first_stored()
            yield from ((stored, values[first[name]]) for stored, name in self._whole.items())
            yield from ((stored, values[stored]) for stored in self._parts.values())
            return
        for stored, name in self._whole.items():
            yield stored, values[name]
        done = set(self._whole.values())
        blocks: dict[str, dict[str, torch.Tensor]] = defaultdict(dict)
        for name, own in self._trained.items():
            if own not in done:
                done.add(own)
                blocks[re.sub(r"(\.\d+)\..*", r"\1", name)][name] = values[own].detach()
        for block in blocks.values():
            count = 0
            for name, value in revert_weight_conversion(self._model, dict(block)).items():
                count += value.numel()
                yield self._parts.get(self._key(name), name), value
            if count != (expected := sum(value.numel() for value in block.values())):
                what = f"{count} parameters were saved, but {expected} were trained"
                raise YetoError("E_DAMAGED", what, next(iter(block)))

    def _key(self, name: str) -> str:
        """The same text for all spellings of a stored tensor's name that Transformers accepts."""
        from transformers.core_model_loading import apply_renamings

        prefix = f"{self._model.base_model_prefix}."
        return apply_renamings(name, self._renamings).removeprefix(prefix)

    def _empty(self, name: str) -> torch.Tensor:
        """A meta tensor with the shape and type that `_read` gives."""
        if weight := self._quantized.get(name):
            return torch.empty(weight.shape, dtype=dtype_of(weight), device="meta")
        return self._read(name).to("meta")

    def _read(self, name: str) -> torch.Tensor:
        """A tensor of the base, mapped from its file or dequantized."""
        if weight := self._quantized.get(name):
            return dequantize(weight, dtype_of(weight))
        tensor: torch.Tensor = self._files[name].get_tensor(name)
        return tensor


class _KeepViews(torch.overrides.TorchFunctionMode):
    """Skips plain copies, so that a converted tensor still says where its values come from."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (torch.Tensor.contiguous, torch.Tensor.clone):
            return args[0]
        return func(*args, **kwargs or {})


class _WeightFiles:
    """Writes tensors into safetensors files of at most `limit` bytes, named as on the Hub."""

    def __init__(self, folder: Path, limit: int, verify: bool = True) -> None:
        self._folder, self._limit, self._verify = folder, limit, verify
        self._waiting: dict[str, torch.Tensor] = {}
        self._waiting_bytes = self._total_bytes = 0
        self._written: list[list[str]] = []

    def add(self, name: str, tensor: torch.Tensor) -> None:
        if self._waiting and self._waiting_bytes + tensor.nbytes > self._limit:
            self._flush()
        self._waiting[name] = tensor
        self._waiting_bytes += tensor.nbytes
        self._total_bytes += tensor.nbytes

    def close(self) -> None:
        self._flush()
        count, places = len(self._written), {}
        for index, names in enumerate(self._written):
            stem = "model" if count == 1 else f"model-{index + 1:05}-of-{count:05}"
            (self._folder / f"part-{index}").rename(self._folder / f"{stem}.safetensors")
            places.update(dict.fromkeys(names, f"{stem}.safetensors"))
        if count > 1:
            index_file = {"metadata": {"total_size": self._total_bytes}, "weight_map": places}
            write_json(self._folder / "model.safetensors.index.json", index_file)

    def _flush(self) -> None:
        from safetensors import safe_open
        from safetensors.torch import save_file

        path = self._folder / f"part-{len(self._written)}"
        save_file(self._waiting, path, {"format": "pt"})
        # safetensors makes its file readable for the owner only.
        os.chmod(path, (self._folder / "config.json").stat().st_mode & 0o777)
        with safe_open(path, framework="pt") as file:
            for name, tensor in self._waiting.items() if self._verify else ():
                if not torch.equal(file.get_tensor(name), tensor):
                    what = f"{name} differs from the model's tensor after saving"
                    raise YetoError("E_DAMAGED", what, str(path))
        self._written.append(list(self._waiting))
        self._waiting, self._waiting_bytes = {}, 0


def check_tensor(path: Path, name: str, saved: torch.Tensor, trained: torch.Tensor | None) -> None:
    """Raises YetoError (E_DAMAGED) if `saved` is empty, not finite, or not `trained`, if given."""
    if saved.numel() == 0 or (trained is not None and saved.shape != trained.shape):
        raise YetoError(
            "E_DAMAGED",
            f"{name} was saved with the unexpected shape {tuple(saved.shape)}",
            str(path),
        )
    if not torch.isfinite(saved).all():
        raise YetoError(
            "E_DAMAGED",
            f"{name} has NaN or infinite values",
            str(path),
            "lower --inner-lr and train again",
        )
    if trained is not None and not torch.equal(saved, trained.detach().cpu().to(saved.dtype)):
        raise YetoError(
            "E_DAMAGED", f"{name} differs from the trained tensor after saving", str(path)
        )
