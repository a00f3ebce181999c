# SPDX-License-Identifier: Apache-2.0
"""The adapter that a run starts from, as it is stored. No framework is imported."""

import io
import math
import re
import zipfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from yeto._core._model import is_in_tower
from yeto.errors import YetoError
from yeto.learner.model import targets
from yeto.learner.model.tensor_file import StoredTensor, read_header
from yeto.learner.options import Options
from yeto.text._image_limits import ImageLimits
from yeto.text._parent_files import cache_draft, cache_root, keep_draft
from yeto.text.processor import default_limit_warnings
from yeto.text.tokenizer import file_digest, optional_json

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"
# In a snapshot: a ZIP archive of the parent, without the tensors that are trained.
PARENT_FILE = "parent.bin"
PREFIX = "base_model.model."
_WRAPPER = re.compile(r"\.(lora_|token_adapter\.|base_layer\.|original_module\.)|\.\w+$")
_TYPES = {"F32": "<f4", "F16": "<f2", "BF16": "<u2"}


@dataclass(frozen=True)
class Parent:
    """If not `is_whole`, it comes from a snapshot, which has the trained tensors."""

    folder: Path
    is_whole: bool = True

    @cached_property
    def config(self) -> dict[str, Any]:
        return optional_json(self.folder / CONFIG)

    @cached_property
    def tensors(self) -> dict[str, StoredTensor]:
        """Without the duplicates that PEFT saves of resized layers."""
        stored = read_header(self.folder / WEIGHTS)
        named = {re.sub(r"\.(modules_to_save|default)\b", "", n): t for n, t in stored.items()}
        return {
            name: tensor
            for name, tensor in named.items()
            if ".trainable_tokens_original" not in name
            and not (".original_module" in name and name.replace(".original_module", "") in named)
        }

    @property
    def token_rows(self) -> dict[str, list[int]]:
        """The ids of trained rows by module. "" is the embedding."""
        rows = self.config.get("trainable_token_indices") or {}
        return rows if isinstance(rows, dict) else {"": rows}

    def rows_of(self, module: str) -> list[int]:
        """The ids of the trained rows of the embedding or the head."""

        def is_head(name: str) -> bool:
            return name.rpartition(".")[2] in targets.HEADS

        same = (ids for name, ids in self.token_rows.items() if is_head(name) == is_head(module))
        return next(same, [])

    @property
    def changes_vocabulary(self) -> bool:
        """Whether it has anything for the embedding or the head."""
        modules = [*map(module_of, self.tensors), *(self.config.get("modules_to_save") or ())]
        return bool(self.token_rows) or any(map(has_row_per_token, modules))

    def vocabulary(self, of_base: int) -> int:
        """The rows of the embedding that it was trained with."""
        for name, tensor in self.tensors.items():
            is_table = name.endswith(".weight") and ".lora_" not in name
            if is_table and has_row_per_token(module_of(name)):
                return tensor.shape[0]
        return max([of_base, *(max(ids) + 1 for ids in self.token_rows.values() if ids)])

    @property
    def is_plain(self) -> bool:
        """Whether it is only LoRA on the text model's blocks."""
        return not self.config.get("target_parameters") and all(
            (".lora_" in name and is_in_text_block(name)) or self.is_idle(name)
            for name in self.tensors
        )

    def is_parameter(self, module: str) -> bool:
        """Whether PEFT adapts a module by `target_parameters`, as it does experts and routers."""
        parameters = self.config.get("target_parameters") or ()
        return ".experts" in module or targets.matches(parameters, f"{module}.weight")

    def is_idle(self, name: str) -> bool:
        """Whether the tensor is a LoRA factor whose B is zero."""
        if (
            ".lora_" not in name
            or self.is_parameter(module_of(name))
            or self.config.get("use_dora")
        ):
            return False
        second = self.tensors.get(name.partition(".lora_")[0] + ".lora_B.weight")
        return second is not None and not read_values(second).any()


def find_parent(options: Options) -> Parent | None:
    """None if a language model's run has none, or takes only its trained tensors. Raises
    YetoError."""
    if options.tuning != "lora" or options.is_diffusion:
        return None
    if options.resume_from is not None:
        source = Path(options.resume_from)
        if (source / CONFIG).is_file() and (source / WEIGHTS).is_file():
            return Parent(source)
        return _from_snapshots([source])
    if not options.out_dir:
        return None
    return _from_snapshots(Path(options.out_dir, "snapshots").glob("step-" + "[0-9]" * 9))


def image_size_warnings(options: Options, model: Path) -> list[str]:
    """For a run with images. Only an adapter of another trainer, or with its conventions, can have
    seen larger ones."""
    parent = find_parent(options)
    if parent is None or options.base_tokenizer or not ImageLimits.of(options.recipe).is_default:
        return []
    recipe = optional_json(parent.folder / "yeto_manifest.json").get("recipe")
    if not parent.is_whole or (recipe and not recipe.get("conventions")):
        return []
    return default_limit_warnings(model)


def module_of(name: str) -> str:
    """The model's module that a tensor of an adapter changes."""
    return _WRAPPER.split(name.removeprefix(PREFIX), maxsplit=1)[0]


def has_row_per_token(module: str) -> bool:
    leaf = module.rpartition(".")[2]
    is_table = leaf in {*targets.HEADS, *targets.EMBEDDINGS, "embeddings"} - {"wpe"}
    return is_table and not (is_in_tower(module) or is_in_text_block(module))


def is_in_text_block(name: str) -> bool:
    return bool(re.search(r"\.\d+\.", name)) and not is_in_tower(name)


def read_values(tensor: StoredTensor) -> np.ndarray:
    """As float32. Raises YetoError (E_MODEL)."""
    if tensor.dtype not in _TYPES:
        what = f"the adapter has a tensor of type {tensor.dtype}"
        raise YetoError("E_MODEL", what, str(tensor.path), "save it in fp32, bf16 or fp16")
    count = math.prod(tensor.shape)
    values = np.fromfile(tensor.path, _TYPES[tensor.dtype], count, offset=tensor.offset)
    if tensor.dtype == "BF16":
        values = (values.astype(np.uint32) << 16).view(np.float32)
    return values.astype(np.float32, copy=False).reshape(tensor.shape)


def pack(files: Mapping[str, bytes]) -> bytes:
    """The contents of `PARENT_FILE`."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(name), content)
    return buffer.getvalue()


def _from_snapshots(folders: Iterable[Path]) -> Parent | None:
    for folder in sorted(folders, reverse=True):
        try:
            files = optional_json(folder / "MANIFEST.json")["files"]
            key = bytes.fromhex(files[PARENT_FILE]["sha256"]).hex()
            if (cache_root() / key).is_dir():
                return Parent(cache_root() / key, is_whole=False)
            if file_digest(folder / PARENT_FILE)[1] != key:
                continue
            archive = zipfile.ZipFile(folder / PARENT_FILE)
        except (OSError, LookupError, TypeError, ValueError, YetoError, zipfile.BadZipFile):
            continue  # It has no parent, or is damaged, which loading it reports.
        with archive, cache_draft() as draft:
            archive.extractall(draft)
            return Parent(keep_draft(draft, key), is_whole=False)
    return None
