# SPDX-License-Identifier: Apache-2.0
"""Saves an adapter in PEFT's layout or a whole model in the Hub's, and checks what was saved."""

import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.manifest import Contents
from yeto.learner.options import Options
from yeto.tasks.causal_lm.model import ADAPTER

WEIGHTS = "adapter_model.safetensors"
SHARD_BYTES = "5GB"


@dataclass(frozen=True)
class Saver:
    """Implements the `Task` methods of the same names."""

    adapted: TrainableModel
    options: Options
    base: BaseFolder
    tokenizer: Any

    def contents(self) -> Contents:
        adapted = self.adapted
        tied = bool(adapted.base.config.get_text_config().tie_word_embeddings)
        return Contents(adapted.targets, len(adapted.names), adapted.trainable, tied)

    def save(self, folder: Path, trained: bool, gathered: Mapping[str, torch.Tensor]) -> None:
        adapted = self.adapted
        if self.options.tuning == "full":
            tensors = gathered or dict(zip(adapted.names, adapted.tensors, strict=True))
            _write_model(folder, adapted, self.base, gathered)
            _check_model(folder, tensors, adapted.trainable, self.base if trained else None)
        else:
            _write_adapter(folder, adapted, self.base)
            _check_adapter(folder / WEIGHTS, adapted, trained)
        self.tokenizer.save_pretrained(folder)

    def save_config(self, folder: Path) -> bool:
        if self.options.tuning != "full":
            _write_adapter(folder, self.adapted, self.base)
            (folder / WEIGHTS).unlink()
        elif _is_saved_as_trained(self.adapted):
            _write_config(folder, self.adapted, stored_dtype(self.base))
        else:
            return False
        self.tokenizer.save_pretrained(folder)
        return True


def _is_saved_as_trained(adapted: TrainableModel) -> bool:
    """Some models are stored with the weights of their experts apart and trained with them in one
    tensor."""
    from transformers.core_model_loading import revert_weight_conversion

    parts = adapted.slices or adapted.tensors
    trained = {
        name: torch.empty(tuple(part.shape), device="meta")
        for name, part in zip(adapted.names, parts, strict=True)
    }
    saved = revert_weight_conversion(adapted.model, dict(trained))
    return {n: t.shape for n, t in saved.items()} == {n: t.shape for n, t in trained.items()}


def _write_adapter(folder: Path, adapted: TrainableModel, base: BaseFolder) -> None:
    config = adapted.model.peft_config[ADAPTER]
    config.base_model_name_or_path = base.reference
    # PEFT made a set of it, whose order is another one in each process.
    config.target_modules = adapted.targets
    # Trained copies of embedding and head are saved as such; those of the base stay out.
    adapted.model.save_pretrained(folder, safe_serialization=True, save_embedding_layers=False)
    (folder / "README.md").unlink(missing_ok=True)  # an empty model card says nothing
    # safetensors makes its file for the owner alone; an artifact is read as the rest of it is.
    os.chmod(folder / WEIGHTS, (folder / "adapter_config.json").stat().st_mode & 0o777)


def _write_model(
    folder: Path, adapted: TrainableModel, base: BaseFolder, gathered: Mapping[str, torch.Tensor]
) -> None:
    """The whole model in the precision that the base is stored in."""
    stored = stored_dtype(base)
    state = adapted.model.state_dict()
    if gathered:
        for name, _ in adapted.model.named_parameters(remove_duplicate=False):
            del state[name]  # only this rank's share of it
        state.update(gathered)
    kept: dict[int, torch.Tensor] = {}  # a shared tensor stays shared, so it is written once
    state = {
        name: kept.setdefault(tensor.data_ptr(), tensor.to(stored))
        for name, tensor in state.items()
    }
    adapted.model.save_pretrained(folder, state_dict=state, max_shard_size=SHARD_BYTES)
    _write_config(folder, adapted, stored)
    mode = (folder / "config.json").stat().st_mode & 0o777
    for path in folder.glob("*.safetensors"):
        os.chmod(path, mode)


def _write_config(folder: Path, adapted: TrainableModel, stored: torch.dtype) -> None:
    """What says how a whole model's weights are to be read."""
    model = adapted.model
    model.config.architectures = [type(model).__name__.removeprefix("FSDP")]
    model.config.save_pretrained(folder)
    if model.can_generate():
        model.generation_config.save_pretrained(folder)
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    config["dtype"] = str(stored).removeprefix("torch.")
    text = json.dumps(config, indent=2, sort_keys=True, ensure_ascii=False) + "\n"
    (folder / "config.json").write_text(text, encoding="utf-8")


def stored_dtype(base: BaseFolder) -> torch.dtype:
    """The precision of a base's files, in which a trained model is saved too."""
    text = base.config.get("dtype") or base.config.get("torch_dtype") or "float32"
    stored = getattr(torch, str(text), torch.float32)
    return stored if isinstance(stored, torch.dtype) else torch.float32


def _check_adapter(path: Path, adapted: TrainableModel, trained: bool) -> None:
    """What was saved is what was trained: names, shapes, finite values, and some change."""
    from safetensors.torch import load_file

    saved = load_file(path)
    if sorted(saved) != adapted.names:
        odd = sorted(set(saved) ^ set(adapted.names))
        raise YetoError(
            "E_DAMAGED", f"saved and trained tensors differ, starting with {odd[0]}", str(path)
        )
    for name, parameter in zip(adapted.names, adapted.tensors, strict=True):
        _check_tensor(path, name, saved[name], parameter)
    if trained and not any(".lora_B." in n and bool(t.any()) for n, t in saved.items()):
        raise YetoError(
            "E_DAMAGED",
            "every LoRA B matrix is zero after training, so the adapter has no effect",
            str(path),
            "check --inner-lr and the loss in metrics.jsonl",
        )


def _check_tensor(path: Path, name: str, saved: torch.Tensor, trained: torch.Tensor | None) -> None:
    """`trained` is None where the layout on disk has tensors that the model holds otherwise."""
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


def _check_model(
    folder: Path, trained: Mapping[str, torch.Tensor], expected: int, base: BaseFolder | None
) -> None:
    """The same for a whole model of `expected` values, tensor by tensor. Some tensor must differ
    from `base`, if that is given."""
    values, changed = 0, False
    earlier = dict(_tensors(base.path, list(base.weight_files))) if base else {}
    for name, read in _tensors(folder, [path.name for path in folder.glob("*.safetensors")]):
        saved = read()
        _check_tensor(folder, name, saved, trained.get(name))
        values += saved.numel()
        if not changed and name in earlier:
            changed = not torch.equal(earlier[name](), saved)
    if values != expected:
        raise YetoError(
            "E_DAMAGED", f"{values} parameters were saved, but {expected} were trained", str(folder)
        )
    if earlier and not changed:
        raise YetoError(
            "E_DAMAGED",
            "the saved model equals the base model: the updates are too small for its precision",
            str(folder),
            "check --inner-lr and the loss in metrics.jsonl",
        )


def _tensors(folder: Path, files: list[str]) -> Iterator[tuple[str, Callable[[], torch.Tensor]]]:
    """Names in weight files, each with what reads its tensor."""
    from safetensors import safe_open

    for file in sorted(files):
        handle = safe_open(folder / file, framework="pt")
        for name in handle.keys():
            yield name, partial(handle.get_tensor, name)
