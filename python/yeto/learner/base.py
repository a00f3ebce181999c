# SPDX-License-Identifier: Apache-2.0
"""The base model as files: found, checked and digested without loading a single weight."""

import contextlib
import json
import math
import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from yeto import _core
from yeto._model_config import describe
from yeto.errors import YetoError, first_line
from yeto.learner.checks.capabilities import require
from yeto.learner.log import log
from yeto.learner.model.parent import find_parent
from yeto.learner.model.tensor_file import StoredTensor as StoredTensor
from yeto.learner.model.tensor_file import read_header as read_header
from yeto.learner.options import Options
from yeto.learner.process.outage import TRANSIENT, retrying_hub
from yeto.text._parent_files import with_parent_files
from yeto.text.tokenizer import CONFIGS, file_digests, listing_digest, optional_json, tree_digest
from yeto.text.tokenizer import FILES as TOKENIZER_FILES

_INDEX = "model.safetensors.index.json"
_SMALL_PATTERNS = ["*.json", "*.jinja", "*.txt", "*.model"]
BITSANDBYTES = "bitsandbytes 4-bit"
_FLOATS = ("F64", "F32", "BF16", "F16")


@dataclass(frozen=True)
class BaseFolder:
    """A local folder with config, tokenizer and safetensors weights. `tensors` maps each weight
    to its shape; it is empty if the weights lie on the hub and are not fetched yet. `code`
    says that the Python files beside them may run. Of a quantized checkpoint, `tensors` has the
    dequantized weights.

    For a branch, `path` has the parent's tokenizer files, `parent_vocabulary` is the parent's
    number of embedding rows, and `origin` is the model that results refer to."""

    path: Path
    source: str  # "local" or "hub"
    id: str
    revision: str | None
    config: dict[str, Any]
    weight_files: tuple[str, ...]
    tensors: dict[str, tuple[int, ...]]
    code: bool = False
    origin: "BaseFolder | None" = None
    parent_vocabulary: int | None = None
    # For each result of `digest`, the digest of the weights alone and that of the other files.
    digest_parts: dict[str, tuple[str, str]] = field(default_factory=dict, compare=False)

    @property
    def original(self) -> "BaseFolder":
        return self.origin or self

    @property
    def parameters(self) -> int | None:
        """Values stored in the weights; None if unknown. A tied head is stored once."""
        return sum(math.prod(shape) for shape in self.tensors.values()) if self.tensors else None

    @property
    def vocabulary(self) -> int | None:
        return self.parent_vocabulary or describe(self.config).vocabulary or None

    @property
    def name(self) -> str:
        """What a manifest calls this base."""
        return self.id if self.source == "hub" else self.original.path.name

    @property
    def public_name(self) -> str:
        """How a result names this base. A result may be published, so of a local folder this is
        only the name, in a form that no library takes for a model of the Hub."""
        return self.id if self.source == "hub" else f"./{Path(self.place).name}"

    @property
    def reference(self) -> str:
        """How an adapter names this base. PEFT loads it, so it is `place` unless it is uploaded."""
        return self.public_name if os.environ.get("YETO_UPLOADS_RESULT") else self.place

    @property
    def place(self) -> str:
        """The Hub ID, or the folder on the machine that launched the run. A node has a copy."""
        if self.source == "hub":
            return self.id
        return os.environ.get("YETO_BASE_FOLDER") or str(self.original.path.resolve())

    def tokenizer_digest(self) -> str:
        path = self.original.path
        return tree_digest(path, [n for n in TOKENIZER_FILES if (path / n).is_file()])

    def code_files(self) -> list[str]:
        """The Python files that may run with the model."""
        return sorted(path.name for path in self.path.glob("*.py")) if self.code else []

    def digest(self) -> str:
        """Content of everything that was read: weights, config, tokenizer and code."""
        if self.origin:
            return self.origin.digest()
        small = [n for n in (*TOKENIZER_FILES, *CONFIGS) if (self.path / n).is_file()]
        small += self.code_files()
        if (self.path / _INDEX).is_file():
            small.append(_INDEX)
        weights = file_digests(self.path, self.weight_files)
        texts = file_digests(self.path, small)
        whole = listing_digest(weights | texts)
        self.digest_parts[whole] = listing_digest(weights), listing_digest(texts)
        return whole


def stored_tensor_names(base: BaseFolder) -> list[str]:
    """Also of weights that are not fetched yet, if they have an index; else empty."""
    if base.tensors:
        return list(base.tensors)
    stored = list(optional_json(base.path / _INDEX).get("weight_map") or ())
    return list(dict.fromkeys(_core.dequantized_names(json.dumps(base.config), stored)))


def stored_format(base: BaseFolder) -> str:
    """The format of a quantized checkpoint, or "". Raises YetoError if it is not supported."""
    return _core.weight_format(json.dumps(base.config), str(base.path / "config.json"))


def quantizes_on_load(base_quantization: str | None, base: BaseFolder) -> bool:
    """A checkpoint of bitsandbytes is never quantized a second time."""
    return base_quantization == "nf4" and stored_format(base) != BITSANDBYTES


def stays_in_4_bits(module: str, base: BaseFolder) -> bool:
    """Whether LoRA training keeps the checkpoint's own codes for this module of a text block."""
    stored = stored_format(base)
    return stored == BITSANDBYTES or (stored == "MXFP4" and module.endswith(".experts"))


def open_model(options: Options, *, fetch_weights: bool) -> BaseFolder:
    """The base model that the options name, with the tokenizer files of the run's parent."""
    code, revision = options.trust_remote_code, options.model_revision
    base = open_base(options.model, fetch_weights=fetch_weights, code=code, revision=revision)
    if weight_format := stored_format(base):
        require("quantized", options, {"model.weight_format": weight_format})
        if any(".mlp.experts.gate_up_projs." in name for name in stored_tensor_names(base)):
            what = "Unsloth's bitsandbytes layout of gpt-oss is not supported"
            hint = "use openai/gpt-oss-20b or openai/gpt-oss-120b, whose experts stay in 4 bits"
            raise YetoError("E_MODEL", what, options.model, hint)
    else:
        # Without a quantization_config, Transformers would cast the codes and drop their scales.
        for name, tensor in stored_tensors(base).items():
            is_weight = name.endswith(("weight", "weight_packed", "_proj", "_blocks"))
            if is_weight and tensor.dtype not in _FLOATS:
                what = f"the weights are quantized in an unknown format: {name} is {tensor.dtype}"
                hint = "restore the quantization_config in config.json, or use the 16-bit model"
                raise YetoError("E_MODEL", what, str(tensor.path), hint)
    return _as_parent_saw_it(base, options)


def _as_parent_saw_it(base: BaseFolder, options: Options) -> BaseFolder:
    parent = find_parent(options)
    if parent is None:
        return base
    path = base.path
    if not options.base_tokenizer:
        arguments = options.recipe.get("template_arg", ())
        path = with_parent_files(path, parent.folder, options.recipe, arguments)
    rows = parent.vocabulary(base.vocabulary) if base.vocabulary else None
    return replace(base, path=path, origin=base, parent_vocabulary=rows)


def stored_tensors(base: BaseFolder) -> dict[str, StoredTensor]:
    """Empty if the weights are not fetched yet."""
    headers = (read_header(base.path / name) for name in base.weight_files)
    return {name: tensor for header in headers for name, tensor in header.items()}


def open_base(
    model: str, *, fetch_weights: bool, code: bool = False, revision: str | None = None
) -> BaseFolder:
    """Finds `model` (a folder or a hub id) and checks its files. Raises YetoError (E_MODEL).
    `code`: the model's own Python files are wanted too and may run. `revision`: on the hub."""
    source = "local"
    path = Path(os.path.expanduser(model))
    weights_fetched = True
    if path.is_dir() and revision is not None:
        raise YetoError(
            "E_CONFLICT",
            "--model-revision cannot be used when --model is a local folder",
            hint="remove --model-revision; only models on the Hugging Face Hub have revisions",
        )
    if not path.is_dir():
        if model.startswith(("/", "./", "../", "~")) or model.count("/") != 1 or path.exists():
            raise YetoError(
                "E_MODEL",
                f"the model folder {model} does not exist",
                "--model",
                "give a local folder, or a hub id of the form org/name",
            )
        path = stored_commit(model, revision) or _fetch(model, revision, fetch_weights, code)
        source, revision = "hub", path.name
        weights_fetched = fetch_weights or _has_all_weights(path)
    if source == "hub" and (path / "adapter_config.json").exists():
        if not (path / "config.json").exists():
            hint = "to train it further, download it, and pass it as --branch-from with its base"
            raise YetoError("E_MODEL", f"{model} is a LoRA adapter, not a model", "--model", hint)
    config = read_json(path / "config.json")
    base = BaseFolder(path, source, model, revision, config, (), {}, code)
    is_quantized = bool(stored_format(base))
    if not weights_fetched:
        return base
    files, tensors = _weights(path)
    if is_quantized:
        tensors = {one.name: tuple(one.shape) for one in _core.model_weights(str(path))}
    return replace(base, weight_files=files, tensors=tensors)


def stored_commit(model: str, revision: str | None) -> Path | None:
    """The commit in `--model-store`, a cache of the Hub that is only read, if it is whole."""
    store = os.environ.get("YETO_MODEL_STORE")
    if not store:
        return None
    from huggingface_hub import try_to_load_from_cache

    config = try_to_load_from_cache(model, "config.json", store, revision)
    if isinstance(config, str) and any(Path(config).parent.glob("tokenizer*")):
        if _has_all_weights(Path(config).parent):
            return Path(config).parent
    log.warning(f"{model} at revision {revision} is not in {store}; downloading it")
    return None


def _has_all_weights(folder: Path) -> bool:
    """An interrupted download leaves only some of the files."""
    with contextlib.suppress(YetoError):
        return bool(_weights(folder))
    return False


def _fetch(model: str, revision: str | None, weights: bool, code: bool) -> Path:
    from yeto.bridge import hub

    patterns = _SMALL_PATTERNS + ["*.py"] * code
    try:
        return retrying_hub(lambda: hub.download_model(model, revision, patterns, weights))
    except YetoError as error:
        if error.code == "E_MODEL":
            raise
        if error.code in (*TRANSIENT, "E_IO") and not hub.is_offline():
            what = f"the model {model} cannot be downloaded: {error.what}"
            raise YetoError(error.code, what, error.where, error.hint) from error
        raise YetoError(
            "E_MODEL",
            f"the model {model} is not in the local cache and cannot be downloaded",
            first_line(error),
            "check the id, revision and network, or give a local folder; HF_HUB_OFFLINE=1 uses "
            "only what is cached",
        ) from error


def read_json(path: Path) -> dict[str, Any]:
    if not os.path.exists(path):
        raise YetoError(
            "E_MODEL",
            f"the model folder has no {path.name}",
            str(path.parent),
            "give a folder in the Transformers layout",
        )
    return optional_json(path)


def _weights(folder: Path) -> tuple[tuple[str, ...], dict[str, tuple[int, ...]]]:
    """The weight files and the shapes of their tensors. An index is the only authority."""
    if (folder / _INDEX).is_file():
        weight_map = read_json(folder / _INDEX).get("weight_map")
        if not isinstance(weight_map, dict) or not weight_map:
            raise YetoError("E_MODEL", "the index lists no weight files", str(folder / _INDEX))
        names = sorted(set(weight_map.values()))
    else:
        names = sorted(path.name for path in folder.glob("*.safetensors"))
        if len(names) > 1:
            raise YetoError(
                "E_MODEL",
                f"{len(names)} weight files and no {_INDEX}",
                str(folder),
                "a sharded model needs its index file",
            )
    if not names:
        others = sorted({p.suffix for p in folder.iterdir()} & {".bin", ".pt", ".pth", ".gguf"})
        found = f"; there are {', '.join(others)} files" if others else ""
        raise YetoError(
            "E_MODEL",
            f"the model has no safetensors weights{found}",
            str(folder),
            "save the model as safetensors",
        )
    tensors: dict[str, tuple[int, ...]] = {}
    for name in names:
        tensors.update(weight_shapes(folder / name))
    return tuple(names), tensors


def weight_shapes(path: Path) -> dict[str, tuple[int, ...]]:
    """The shapes in a safetensors file, whose length must be what its header says."""
    return {name: tensor.shape for name, tensor in read_header(path).items()}
