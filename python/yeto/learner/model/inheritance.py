# SPDX-License-Identifier: Apache-2.0
"""Splits a parent's tensors into those that a run trains and those that stay frozen.

A backend knows only the trained ones. It loads a model into which the frozen ones are merged (see
`_start_model`), and they are added again to every adapter that it saves.
"""

import hashlib
import json
import math
import re
import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file, save, save_file

from yeto import _core
from yeto._core._model import canonical_name, is_in_tower
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, StoredTensor, quantizes_on_load, stays_in_4_bits
from yeto.learner.model.parent import (
    CONFIG,
    PARENT_FILE,
    PREFIX,
    WEIGHTS,
    Parent,
    find_parent,
    has_row_per_token,
    is_in_text_block,
    module_of,
    pack,
    read_values,
)
from yeto.learner.options import Options
from yeto.text.tokenizer import FILES, TEMPLATE_FOLDER, optional_json

Shapes = Mapping[str, tuple[int, ...]]
_ROWS = ".trainable_tokens_delta"
_SELECTION = ("target_modules", "exclude_modules", "layers_to_transform", "layers_pattern")
_MERGE_FIRST = "merge the adapter with yeto merge, and pass the merged model as --model"


@dataclass(frozen=True)
class TrainedModules:
    """What a run trains, by the modules' names in the model."""

    lora: Mapping[str, int]  # With the rank, which for experts is that of all of them together.
    copies: Collection[str] = ()
    token_rows: Collection[str] = ()

    def has(self, tensor: str) -> bool:
        module = module_of(tensor)
        if ".lora_" in tensor:
            return module in self.lora
        if _ROWS in tensor:
            return module in self.token_rows
        return any(f"{module}.".startswith(f"{copy}.") for copy in self.copies)


@dataclass(frozen=True)
class Inheritance:
    """The parent's tensors under the names that this run saves."""

    parent: Parent
    base: BaseFolder
    modules: TrainedModules
    trained: dict[str, StoredTensor]
    frozen: dict[str, StoredTensor]

    @property
    def merged(self) -> dict[str, StoredTensor]:
        """What the loaded model must have: also trained tensors that resize its vocabulary."""
        if self.base.vocabulary == self.base.original.vocabulary:
            return self.frozen
        return self.frozen | {
            name: tensor
            for name, tensor in self.trained.items()
            if ".lora_" not in name and has_row_per_token(module_of(name))
        }

    @cached_property
    def digest(self) -> str:
        """Of the `merged` tensors."""
        digest = hashlib.sha256()
        for name, tensor in sorted(self.merged.items()):
            digest.update(name.encode())
            digest.update(read_values(tensor).data)
        return digest.hexdigest()

    def contract(self) -> dict[str, str]:
        """What all islands must have in common, since the syncer does not send it."""
        return {"frozen-tensors": self.digest} if self.frozen else {}

    def notes(self) -> list[str]:
        if not self.frozen:
            return []
        first = min(map(module_of, self.frozen))
        note = (
            f"{len(self.frozen)} of the parent's tensors are not trained by this run, starting "
            f"with {first}; they stay in effect and are part of the result"
        )
        if any(map(is_in_tower, self.frozen)):
            note += "; --train-vision trains those of the vision tower and projector"
        return [note]

    def first_values(self) -> dict[str, np.ndarray]:
        """Trained tensors that the parent lacks keep their own, which change nothing."""
        return _values(self.trained)

    def write_merged_part(self, folder: Path) -> None:
        """Writes the `merged` tensors as an adapter."""
        config = self.parent.config | dict.fromkeys(_SELECTION)
        config["trainable_token_indices"] = self._token_rows(self.merged) or None
        (folder / CONFIG).write_text(json.dumps(config), encoding="utf-8")
        save_file(_values(self.merged), folder / WEIGHTS)

    def complete(self, folder: Path) -> None:
        """Adds the frozen tensors to the saved adapter in `folder`."""
        if self.frozen:
            trained = load_file(folder / WEIGHTS)
            (folder / WEIGHTS).unlink()
            save_file(trained | _values(self.frozen), folder / WEIGHTS, {"format": "pt"})
            shutil.copymode(folder / CONFIG, folder / WEIGHTS)
            self._complete_config(folder)

    def complete_description(self, folder: Path, trained: Shapes) -> None:
        """The same for a folder without weights, to which `yeto export` adds the `trained` ones."""
        if not self.frozen:
            return
        entries = {
            name: {"dtype": "F32", "shape": shape, "from": name, "first": 0}
            for name, shape in trained.items()
        }
        layout = {"base": "", "trained": entries, "frozen": sorted(self.frozen)}
        (folder / "yeto_export_layout.json").write_text(json.dumps(layout), encoding="utf-8")
        save_file(_values(self.frozen), folder / "yeto_export_frozen.bin")
        self._complete_config(folder)

    def _token_rows(self, tensors: Collection[str]) -> dict[str, list[int]]:
        modules = [module_of(name) for name in tensors if _ROWS in name]
        return {module: self.parent.rows_of(module) for module in modules}

    def _layers(self, modules: set[str]) -> list[str]:
        return sorted(module for module in modules if not self.parent.is_parameter(module))

    def _complete_config(self, folder: Path) -> None:
        config = optional_json(folder / CONFIG)
        theirs = self.parent.config
        frozen_lora = {module_of(name) for name in self.frozen if ".lora_" in name}
        if self._layers(frozen_lora):
            layers = self._layers({*frozen_lora, *self.modules.lora})
            before = self._layers(
                {module_of(name) for name in self.parent.tensors if ".lora_" in name}
            )
            selection = theirs if layers == before else {"target_modules": layers}
            config |= {key: selection.get(key) for key in _SELECTION}
        if any(map(self.parent.is_parameter, frozen_lora)):
            ranks = {name: _rank_of(name, theirs) for name in theirs["target_parameters"]}
            own = config.get("target_parameters") or ()
            config["target_parameters"] = sorted({*ranks, *own})
            config["rank_pattern"] = (config.get("rank_pattern") or {}) | ranks
            alphas = {name: _scale(theirs) * rank for name, rank in ranks.items()}
            config["alpha_pattern"] = (config.get("alpha_pattern") or {}) | alphas
            config["lora_dropout"] = 0.0  # PEFT refuses dropout beside experts.
            config.setdefault("peft_version", theirs.get("peft_version"))  # It decides their axes.
        if rows := self._token_rows(self.frozen):
            config["trainable_token_indices"] = (config.get("trainable_token_indices") or {}) | rows
        if copies := theirs.get("modules_to_save"):
            config["modules_to_save"] = sorted({*copies, *(config.get("modules_to_save") or ())})
        config |= {key: theirs[key] for key in ("bias", "ensure_weight_tying") if theirs.get(key)}
        (folder / CONFIG).write_text(json.dumps(config, indent=2, sort_keys=True), encoding="utf-8")


def split_parent(
    parent: Parent, options: Options, base: BaseFolder, modules: TrainedModules, weights: Shapes
) -> Inheritance:
    """`weights` are the parameters of the loaded model; if empty, the base's files stand for them.
    Raises YetoError if the run would not start as its parent."""
    _check_settings(parent, options)
    model_type = base.config.get("model_type") or ""
    by_module: dict[str, dict[str, tuple[int, ...]]] = {}
    for name, shape in weights.items():
        module, _, leaf = name.rpartition(".")
        by_module.setdefault(module, {})[leaf] = shape
    own_names = {canonical_name(model_type, f"{one}.weight"): one for one in by_module}
    out = Inheritance(parent, base, modules, {}, {})
    for stored_name, tensor in parent.tensors.items():
        stored = module_of(stored_name)
        module = own_names.get(canonical_name(model_type, f"{stored}.weight"), stored)
        name = PREFIX + module + stored_name.removeprefix(PREFIX).removeprefix(stored)
        if _ROWS in name and not parent.rows_of(module):
            continue  # A tied head repeats the embedding's rows.
        if not modules.has(name) and parent.is_idle(stored_name):
            continue
        if weights and module not in by_module:
            raise _mismatch(parent, f"it changes {stored}, which the model does not have")
        if weights and not _fits(name, tensor.shape, by_module[module], base):
            found = f"{name.removeprefix(PREFIX)} has the shape {list(tensor.shape)}"
            wanted = [list(shape) for shape in by_module[module].values()]
            raise _mismatch(parent, f"{found}, but that module's weights have {wanted}")
        (out.trained if modules.has(name) else out.frozen)[name] = tensor
    _check_trained(out)
    _check_frozen(out, options)
    if out.merged or not weights:
        check_with_files(parent, base)
    return out


def parent_files(
    options: Options, base: BaseFolder, inherited: Inheritance | None
) -> dict[str, bytes]:
    """What a snapshot needs to be resumed without the parent. A backend of the user's own inherits
    only the text files."""
    parent = find_parent(options)
    if parent is None:
        return {}
    tensors = inherited.merged if inherited else {}
    has_text_files = base.path != base.original.path
    if not (tensors or has_text_files or parent.changes_vocabulary):
        return {}
    patterns = [CONFIG]
    if has_text_files:
        patterns += [*FILES, "*_config.json", f"{TEMPLATE_FOLDER}/*", "yeto_manifest.json"]
    paths = (path for pattern in patterns for path in parent.folder.glob(pattern))
    files = {path.relative_to(parent.folder).as_posix(): path.read_bytes() for path in paths}
    return {PARENT_FILE: pack(files | {WEIGHTS: save(_values(tensors))})}


def check_with_files(parent: Parent, base: BaseFolder) -> None:
    """Compares names and shapes with the base's weight files, if they are here."""
    if base.tensors and parent.is_whole:
        try:
            _core.tensors_for_merge(str(parent.folder), str(base.path))
        except ValueError as error:
            raise _mismatch(parent, str(error)) from None


def _fits(name: str, shape: tuple[int, ...], weights: Shapes, base: BaseFolder) -> bool:
    """`weights` are those of the tensor's module."""
    if has_row_per_token(module_of(name)):
        weights = {leaf: (base.vocabulary or one[0], *one[1:]) for leaf, one in weights.items()}
    if ".lora_" not in name and _ROWS not in name:
        return shape == weights.get(name.rpartition(".")[2])
    is_input = name.endswith((_ROWS, ".lora_A.weight", ".lora_embedding_A"))
    size = shape[1:2] if is_input else shape[:1]
    if "weight" not in weights:  # Each family has its own order of the experts' axes.
        return any(size in (one[1:2], one[2:]) for one in weights.values())
    outputs, inputs = weights["weight"][:1], weights["weight"][1:2]
    if ".lora_embedding_" in name or re.search(r"\.(c_attn|c_proj|c_fc)\.", name):
        return size in (outputs, inputs)  # These may be stored transposed.
    return size == (inputs if is_input else outputs)


def _check_settings(parent: Parent, options: Options) -> None:
    theirs = parent.config
    ours = {"r": options.lora_r, "lora_alpha": options.lora_alpha, "use_rslora": options.rslora}
    same_scale = math.isclose(_scale(theirs), _scale(ours), rel_tol=1e-6)
    same_kind = bool(theirs.get("use_dora")) == options.dora
    if theirs.get("r") != options.lora_r or not same_scale or not same_kind:
        flags = [f"--lora-r {theirs.get('r')}", f"--lora-alpha {theirs.get('lora_alpha', 8)}"]
        flags += [f"--{name}" for name in ("rslora", "dora") if theirs.get(f"use_{name}")]
        what = f"the adapter was trained with other LoRA settings: {' '.join(flags)}"
        hint = "pass these, or use --branch-from, which takes them from the adapter"
        raise YetoError("E_CONFLICT", what, str(parent.folder), hint)


def _check_trained(inherited: Inheritance) -> None:
    for name, tensor in inherited.trained.items():
        layer, _, factor = name.partition(".lora_")
        if factor not in ("A.weight", "B.weight"):
            continue
        module = module_of(name)
        if not all(f"{layer}.lora_{one}.weight" in inherited.trained for one in "AB"):
            raise _mismatch(inherited.parent, f"{module} has only one of its two LoRA matrices")
        rank = tensor.shape[0 if factor == "A.weight" else -1]
        ranks = inherited.modules.lora
        if rank != (wanted := ranks.get(layer.removeprefix(PREFIX), ranks[module])):
            raise _mismatch(inherited.parent, f"{module} has rank {rank}, and not {wanted}")


def _check_frozen(inherited: Inheritance, options: Options) -> None:
    where = str(inherited.parent.folder)
    quantizes = quantizes_on_load(options.base_quantization, inherited.base)
    for name in inherited.frozen:
        module = module_of(name)
        is_trained = module in inherited.modules.lora or module in inherited.modules.copies
        if is_trained and ".base_layer." not in name:
            what = f"this run would train {module} in another way than the adapter did"
            raise YetoError("E_CONFLICT", what, where, _MERGE_FIRST)
        if ".lora_" not in name or not is_in_text_block(module):
            continue
        if stays_in_4_bits(module, inherited.base):
            what = f"the adapter of {module} cannot stay frozen, because that layer is in 4 bits"
            raise YetoError("E_CONFLICT", what, where, f"train that layer too, or {_MERGE_FIRST}")
        if quantizes:
            what = f"the adapter of {module} cannot stay frozen, because NF4 would round it away"
            raise YetoError("E_CONFLICT", what, where, "pass --base-quantization none")


def _mismatch(parent: Parent, problem: str) -> YetoError:
    hint = f"use the adapter's base model and LoRA settings, or {_MERGE_FIRST}"
    return YetoError("E_MODEL", f"the adapter does not fit: {problem}", str(parent.folder), hint)


def _scale(config: Mapping[str, Any]) -> float:
    rank = config.get("r") or 1
    return float(config.get("lora_alpha", 8) / (rank**0.5 if config.get("use_rslora") else rank))


def _rank_of(parameter: str, config: Mapping[str, Any]) -> int:
    patterns = config.get("rank_pattern") or {}
    leaf = parameter.rpartition(".")[2]
    found = (rank for key, rank in patterns.items() if key.rpartition(".")[2] == leaf)
    return int(next(found, config["r"]))


def _values(tensors: Mapping[str, StoredTensor]) -> dict[str, np.ndarray]:
    return {name: read_values(tensor) for name, tensor in tensors.items()}
