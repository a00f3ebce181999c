# SPDX-License-Identifier: Apache-2.0
"""A Diffusers pipeline as files: found, checked and digested without loading a weight."""

import hashlib
import math
import os
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from importlib import import_module
from pathlib import Path
from typing import Any

from yeto._core import data
from yeto._shared_answers import once_per_file
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.learner.private_text import keep_text
from yeto.learner.process.outage import retrying_hub
from yeto.tasks.diffusion.checkpoint import Checkpoint, open_checkpoint
from yeto.tasks.diffusion.families import find_family
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.weight_file import Stored, read_header, with_scales
from yeto.text.tokenizer import HASHED_AT_ONCE, file_digest, optional_json

INDEX = "model_index.json"


@dataclass(frozen=True)
class Choice:
    """What the user says about the model."""

    model: str
    revision: str | None = None
    family_file: str | None = None
    first_frame: bool = False
    model_files: Sequence[str] = ()
    prediction_type: str | None = None
    zero_terminal_snr: bool = False

    @staticmethod
    def of(options: Options) -> "Choice":
        return Choice(
            options.model,
            options.model_revision,
            options.diffusion_adapter,
            options.first_frame,
            options.model_file or (),
            options.prediction_type,
            options.zero_terminal_snr,
        )


@dataclass(frozen=True, kw_only=True)
class PipelineFolder(BaseFolder):
    """`config` is model_index.json, and `tensors` are those of the denoisers."""

    family: Family
    files: tuple[str, ...]  # All that is read, relative to the folder.
    family_digest: str  # Of --diffusion-adapter; empty without one.
    _digests: dict[str, str] = field(default_factory=dict)
    _hashing: dict[str, threading.Lock] = field(default_factory=dict)  # For each file.
    checkpoint: Checkpoint = field(default_factory=Checkpoint)
    # The tensors of each component whose weights are on this machine.
    stored: dict[str, dict[str, Stored]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return ", ".join(path.name for path in self.checkpoint.paths) or super().name

    @property
    def public_name(self) -> str:
        return self.id if self.revision else super().public_name

    def file_references(self) -> list[str]:
        """The digests of the paths of --model-file, on the machine that launched the run."""
        return [
            keep_text(os.environ.get(f"YETO_MODEL_FILE_{number}") or str(path.absolute()))
            for number, path in enumerate(self.checkpoint.paths)
        ]

    def parts(self, *prefixes: str) -> list[str]:
        """The components whose names begin with one of these."""
        found = {name.partition("/")[0] for name in self.files if "/" in name}
        return sorted(part for part in found if part.startswith(prefixes))

    def text_processors(self) -> list[str]:
        """The components that prepare the inputs of the text encoders."""
        return self.parts("tokenizer", *["processor"] * self.family.text_sees_controls)

    def text_parameters(self) -> int:
        """Those of the text encoders, or 0 if the weights have not been fetched."""
        parts = self.parts("text_encoder")
        if not self.stored.keys() >= set(parts):
            return 0
        return sum(math.prod(one.shape) for part in parts for one in self.stored[part].values())

    def weights_of(self, part: str) -> list[str]:
        return [name for name in self.weight_files if name.startswith(f"{part}/")]

    def digest_of(self, parts: Sequence[str]) -> str:
        """As `tree_digest`. Each file is read once, also if two threads ask for it."""
        paths = {name: self.path / name for name in self.files if name.partition("/")[0] in parts}
        replaced = any(part in self.checkpoint.parts for part in parts)
        return self._digest(paths | (self._checkpoint_files() if replaced else {}))

    def digest(self) -> str:
        """Of the files of --model-file if there are any, as C++'s `checkpoint_digest`."""
        if self.checkpoint.paths:
            return self._digest(self._checkpoint_files())
        return self.digest_of([INDEX, *self.parts("")])

    def _checkpoint_files(self) -> dict[str, Path]:
        return {str(number): path for number, path in enumerate(self.checkpoint.paths)}

    def _digest(self, paths: dict[str, Path]) -> str:
        with ThreadPoolExecutor(HASHED_AT_ONCE) as pool:
            lines = "".join(pool.map(self._digest_line, paths, paths.values()))
        return hashlib.sha256(lines.encode()).hexdigest()

    def _digest_line(self, name: str, path: Path) -> str:
        with self._hashing.setdefault(name, threading.Lock()):
            if name not in self._digests:
                size, digest = once_per_file(path, file_digest)
                self._digests[name] = f"{digest} {size} {name}\n"
        return self._digests[name]

    def tokenizer_digest(self) -> str:
        return self.digest_of(self.text_processors())


def open_pipeline(choice: Choice, *, fetch_weights: bool, offline: bool = False) -> PipelineFolder:
    """Finds a folder or Hub id and checks its files. Raises YetoError."""
    # Which weights a checkpoint lacks is known only with the pipeline's configuration.
    path, source = _locate(choice, fetch_weights and not choice.model_files, offline)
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
    checkpoint = open_checkpoint(choice.model_files, family)
    _set_objective(choice, checkpoint, family)
    revision, replaced = path.name if source == "hub" else None, checkpoint.parts
    if revision and replaced and fetch_weights:
        _locate(replace(choice, revision=revision), True, offline, list(replaced))
        files = tuple(data.pipeline_files(os.fsencode(path)))
    stored = {}
    if source == "local" or fetch_weights:
        here = {name.partition("/")[0] for name in files if name.endswith(".safetensors")}
        for part in sorted(
            p for p in configs if p not in ("", "scheduler") and "tokenizer" not in p
        ):
            if part not in replaced or (source == "local" and part in here):
                stored[part] = _stored(path, part, files)
    tensors = {
        f"{p}.{n}": one.shape for p in family.denoisers for n, one in stored.get(p, {}).items()
    }
    files = tuple(
        n for n in files if n.partition("/")[0] not in replaced or ".safetensors" not in n
    )
    weights = tuple(name for name in files if name.endswith(".safetensors"))
    own = file_digest(Path(choice.family_file))[1] if choice.family_file else ""
    known = path, "local" if replaced else source, choice.model, revision, index, weights, tensors
    base = PipelineFolder(
        *known,
        family=family,
        files=files,
        family_digest=own,
        checkpoint=checkpoint,
        stored=stored | replaced,
    )
    return replace(base, tensors=_configured_shapes(base)) if replaced and fetch_weights else base


def denoiser_shapes(base: PipelineFolder, offline: bool = False) -> dict[str, tuple[int, ...]]:
    """`base.tensors`, also if the pipeline's weights are not on this machine. Raises YetoError."""
    if base.tensors or not base.revision:
        return base.tensors or _configured_shapes(base)
    from yeto.bridge import hub

    found = hub.tensor_shapes(base.id, base.revision, base.family.denoisers, offline)
    return found or _configured_shapes(base)


def component_class(base: PipelineFolder, part: str) -> Any:
    library, name = base.config[part]
    known = library in ("diffusers", "transformers")
    if not known or (kind := getattr(import_module(library), name, None)) is None:
        hint = "a pipeline's own code is never run; use classes of Diffusers or Transformers"
        what = f"the {part} is a {library}.{name}, which is unknown"
        raise YetoError("E_MODEL", what, str(base.path), hint)
    return kind


def skeleton(base: PipelineFolder, part: str) -> Any:
    """A Diffusers model on the meta device."""
    import torch

    with torch.device("meta"):
        return component_class(base, part).from_config(dict(base.family.configs[part]))


def _configured_shapes(base: PipelineFolder) -> dict[str, tuple[int, ...]]:
    states = {part: skeleton(base, part).state_dict() for part in base.family.denoisers}
    return {f"{p}.{name}": tuple(one.shape) for p in states for name, one in states[p].items()}


def _locate(
    choice: Choice, weights: bool, offline: bool, without: Sequence[str] = ()
) -> tuple[Path, str]:
    model = choice.model
    path = Path(os.path.expanduser(model))
    if path.is_dir():
        if choice.revision is not None:
            what = "--model-revision cannot be used when --model is a local folder"
            raise YetoError("E_CONFLICT", what, hint="remove --model-revision")
        return path, "local"
    if path.is_file():
        hint = "for a single-file checkpoint, name its base too: --model sdxl --model-file FILE"
        raise YetoError("E_MODEL", "--model is a file, not a folder", model, hint)
    if model.startswith(("/", ".", "~")) or model.count("/") != 1 or path.exists():
        hint = f"pass a folder with {INDEX}, or a Hub id of the form org/name, as --model"
        raise YetoError("E_MODEL", f"the model folder {model} does not exist", hint=hint)
    from yeto.bridge import hub

    found = retrying_hub(lambda: hub.pipeline(model, choice.revision, weights, offline, without))
    return found, "hub"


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


def _set_objective(choice: Choice, checkpoint: Checkpoint, family: Family) -> None:
    """Writes it into the scheduler's configuration, which training and sampling both follow."""
    if family.flow_matching:
        if choice.prediction_type or choice.zero_terminal_snr:
            flag = "--prediction-type" if choice.prediction_type else "--zero-terminal-snr"
            what = f"{flag} does not apply to {family.pipeline}, which uses flow matching"
            raise YetoError("E_CONFLICT", what, hint="remove it")
        return
    configs: Any = family.configs
    scheduler = configs["scheduler"]
    if predicts := choice.prediction_type or checkpoint.prediction_type:
        scheduler["prediction_type"] = predicts
    if scheduler.get("prediction_type") != "v_prediction":
        if choice.zero_terminal_snr:
            hint = "add --prediction-type v_prediction if the model was trained so"
            raise YetoError("E_CONFLICT", "--zero-terminal-snr needs v prediction", hint=hint)
    elif choice.zero_terminal_snr or checkpoint.zero_terminal_snr:
        scheduler |= {"rescale_betas_zero_snr": True, "timestep_spacing": "trailing"}
        if not family.index["scheduler"][1].startswith(("DDIM", "DDPM", "Euler", "CogVideoX")):
            # Others, such as SD 1.5's PNDM, would ignore the setting.
            configs[""]["scheduler"] = ["diffusers", "EulerDiscreteScheduler"]


def _stored(path: Path, part: str, files: Sequence[str]) -> dict[str, Stored]:
    own = [name for name in files if name.startswith(f"{part}/")]
    names = {name for name in own if name.endswith(".safetensors")}
    usual = f"{part}/model.", f"{part}/diffusion_pytorch_model."
    names = {name for name in names if name.startswith(usual)} or names
    for index in (name for name in own if ".safetensors.index." in name):
        listed = optional_json(path / index).get("weight_map", {}).values()
        names = {f"{part}/{Path(name).name}" for name in listed}
    found = {key: one for name in sorted(names) for key, one in read_header(path / name)[0].items()}
    if not found:
        hint = "load the pipeline in Diffusers and save it with save_pretrained"
        raise YetoError("E_MODEL", f"the {part} has no safetensors weights", str(path), hint)
    return with_scales(found)
