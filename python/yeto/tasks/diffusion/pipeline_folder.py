# SPDX-License-Identifier: Apache-2.0
"""A Diffusers pipeline as files: found, checked and digested without loading a weight."""

import hashlib
import math
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto._core import data
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, weight_shapes
from yeto.learner.options import Options
from yeto.learner.outage import retrying_hub
from yeto.tasks.diffusion.families import find_family
from yeto.tasks.diffusion.family import Family
from yeto.text.tokenizer import file_digest, optional_json

INDEX = "model_index.json"


@dataclass(frozen=True)
class Choice:
    """What the user says about the model."""

    model: str
    revision: str | None = None
    family_file: str | None = None
    first_frame: bool = False

    @staticmethod
    def of(options: Options) -> "Choice":
        own = options.diffusion_adapter
        return Choice(options.model, options.model_revision, own, options.first_frame)


@dataclass(frozen=True, kw_only=True)
class PipelineFolder(BaseFolder):
    """`config` is model_index.json, and `tensors` are those of the denoisers."""

    family: Family
    files: tuple[str, ...]  # All that is read, relative to the folder.
    family_digest: str  # Of --diffusion-adapter; empty without one.
    _digests: dict[str, str] = field(default_factory=dict)
    _hashing: threading.Lock = field(default_factory=threading.Lock)

    def parts(self, *prefixes: str) -> list[str]:
        """The components whose names begin with one of these."""
        found = {name.partition("/")[0] for name in self.files if "/" in name}
        return sorted(part for part in found if part.startswith(prefixes))

    def text_parameters(self) -> int:
        """Those of the text encoders, or 0 if the weights have not been fetched."""
        parts = self.parts("text_encoder") if self.tensors else []
        shapes = (_shapes(self.path, part, self.files).values() for part in parts)
        return sum(math.prod(shape) for some in shapes for shape in some)

    def weights_of(self, part: str) -> list[str]:
        return [name for name in self.weight_files if name.startswith(f"{part}/")]

    def digest_of(self, parts: Sequence[str]) -> str:
        """As `tree_digest`. Each file is read once, also if two threads ask for it."""
        lines = hashlib.sha256()
        for name in self.files:
            if name.partition("/")[0] in parts:
                with self._hashing:
                    if name not in self._digests:
                        size, digest = file_digest(self.path / name)
                        self._digests[name] = f"{digest} {size} {name}\n"
                lines.update(self._digests[name].encode())
        return lines.hexdigest()

    def digest(self) -> str:
        return self.digest_of([INDEX, *self.parts("")])

    def tokenizer_digest(self) -> str:
        return self.digest_of(self.parts("tokenizer"))


def open_pipeline(choice: Choice, *, fetch_weights: bool, offline: bool = False) -> PipelineFolder:
    """Finds a folder or Hub id and checks its files. Raises YetoError."""
    path, source = _locate(choice, fetch_weights, offline)
    if not (path / INDEX).is_file():
        hint = "use a pipeline in the Diffusers layout, or remove --model-kind diffusion"
        raise YetoError("E_MODEL", f"the model has no {INDEX}", choice.model, hint)
    files = tuple(data.pipeline_files(os.fsencode(path)))
    index = optional_json(path / INDEX)
    configs: dict[str, Any] = {"": index}
    for name in files:
        if name.endswith(("/config.json", "/scheduler_config.json")):
            configs[name.partition("/")[0]] = optional_json(path / name)
    pipeline = str(index.get("_class_name"))
    family = find_family(pipeline, configs, choice.family_file, choice.first_frame)
    _check_configs(family, choice.model)
    weights = tuple(name for name in files if name.endswith(".safetensors"))
    tensors: dict[str, tuple[int, ...]] = {}
    if source == "local" or fetch_weights:
        for part in configs.keys() - {"", "scheduler", *(p for p in configs if "tokenizer" in p)}:
            shapes = _shapes(path, part, files)
            tensors |= shapes if part in family.denoisers else {}
    revision = path.name if source == "hub" else None
    own = file_digest(Path(choice.family_file))[1] if choice.family_file else ""
    known = path, source, choice.model, revision, index, weights, tensors
    return PipelineFolder(*known, family=family, files=files, family_digest=own)


def _locate(choice: Choice, weights: bool, offline: bool) -> tuple[Path, str]:
    model = choice.model
    path = Path(os.path.expanduser(model))
    if path.is_dir():
        if choice.revision is not None:
            what = "--model-revision cannot be used when --model is a local folder"
            raise YetoError("E_CONFLICT", what, hint="remove --model-revision")
        return path, "local"
    if model.startswith(("/", ".", "~")) or model.count("/") != 1 or path.exists():
        hint = f"pass a folder with {INDEX}, or a Hub id of the form org/name, as --model"
        raise YetoError("E_MODEL", f"the model folder {model} does not exist", hint=hint)
    from yeto.bridge import hub

    return retrying_hub(lambda: hub.pipeline(model, choice.revision, weights, offline)), "hub"


def _check_configs(family: Family, model: str) -> None:
    for part in ("vae", "scheduler", *(family.denoisers or [family.denoiser])):
        if part not in family.configs:
            raise YetoError("E_MODEL", f"the pipeline has no {part}", model, "download it again")
        if "quantization_config" in family.configs[part]:
            hint = "use the 16- or 32-bit model; --base-quantization nf4 quantizes it while loading"
            raise YetoError("E_MODEL", f"the {part} is already quantized", model, hint)
    predicts = family.configs["scheduler"].get("prediction_type", "epsilon")
    is_edm = str(family.configs["scheduler"].get("_class_name")).startswith("EDM")
    if not family.flow_matching and (is_edm or predicts not in ("epsilon", "v_prediction")):
        what = f"the scheduler's objective ({'EDM' if is_edm else predicts}) is not supported"
        raise YetoError("E_MODEL", what, model, "use a model with epsilon or v prediction")


def _shapes(path: Path, part: str, files: Sequence[str]) -> dict[str, tuple[int, ...]]:
    own = [name for name in files if name.startswith(f"{part}/")]
    names = {name for name in own if name.endswith(".safetensors")}
    for index in (name for name in own if ".safetensors.index." in name):
        listed = optional_json(path / index).get("weight_map", {}).values()
        names |= {f"{part}/{Path(name).name}" for name in listed}
    if not names:
        hint = "load the pipeline in Diffusers and save it with save_pretrained"
        raise YetoError("E_MODEL", f"the {part} has no safetensors weights", str(path), hint)
    found = (weight_shapes(path / name) for name in sorted(names))
    return {f"{part}.{name}": shape for shapes in found for name, shape in shapes.items()}
