# SPDX-License-Identifier: Apache-2.0
"""Saves an adapter in PEFT's layout or a whole model in the Hub's, and checks what was saved."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch

from yeto.backends.serving import ServingFiles
from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.options import Options
from yeto.tasks.causal_lm.model import ADAPTER, trained_tensors
from yeto.tasks.causal_lm.whole_model import WholeModel, check_tensor

WEIGHTS = "adapter_model.safetensors"


@dataclass(frozen=True)
class Saver:
    """Implements the `Task` methods of the same names."""

    adapted: TrainableModel
    options: Options
    base: BaseFolder
    serving: ServingFiles

    def contents(self) -> Contents:
        adapted = self.adapted
        config = adapted.base.config
        whole = getattr(config, "tie_word_embeddings", False)  # Qwen3-VL has it only here.
        tied = bool(getattr(config.get_text_config(), "tie_word_embeddings", whole))
        return Contents(adapted.targets, len(adapted.names), adapted.trainable, tied)

    @property
    def saved_dtype(self) -> torch.dtype:
        return torch.float32  # Gathering in 16 bits would round small updates away.

    def save(self, folder: Path, trained: bool, gathered: Mapping[str, torch.Tensor]) -> None:
        adapted = self.adapted
        if self.options.tuning == "full":
            tensors = gathered or dict(zip(adapted.names, adapted.tensors, strict=True))
            WholeModel(adapted, self.base).write(folder, tensors, must_differ=trained)
        else:
            _write_adapter(folder, adapted, self.base)
            _check_adapter(folder / WEIGHTS, adapted, trained)
        self.serving.write(folder)

    def save_config(self, folder: Path) -> bool:
        if self.options.tuning != "full":
            _write_adapter(folder, self.adapted, self.base)
            (folder / WEIGHTS).unlink()
        else:
            whole = WholeModel(self.adapted, self.base)
            whole.write_config(folder)
            if not (whole.is_stored_as_trained() or whole.write_layout(folder)):
                return False
        self.serving.write(folder)
        return True


def _write_adapter(folder: Path, adapted: TrainableModel, base: BaseFolder) -> None:
    config = adapted.model.peft_config[ADAPTER]
    config.base_model_name_or_path = base.reference
    # Trained copies of embedding and head are saved as such; those of the base stay out.
    adapted.model.save_pretrained(folder, safe_serialization=True, save_embedding_layers=False)
    (folder / "README.md").unlink(missing_ok=True)  # an empty model card says nothing
    # safetensors makes its file for the owner alone; an artifact is read as the rest of it is.
    os.chmod(folder / WEIGHTS, (folder / "adapter_config.json").stat().st_mode & 0o777)


def _check_adapter(path: Path, adapted: TrainableModel, trained: bool) -> None:
    """What was saved is what was trained: names, shapes, finite values, and some change."""
    from safetensors.torch import load_file

    saved = load_file(path)
    tensors = trained_tensors(adapted.model)
    if odd := sorted(saved.keys() ^ tensors.keys()):
        raise YetoError(
            "E_DAMAGED", f"saved and trained tensors differ, starting with {odd[0]}", str(path)
        )
    for name, parameter in tensors.items():
        check_tensor(path, name, saved[name], parameter)
    second = [name for name in saved if ".lora_B." in name]
    idle = [name for name in second if not saved[name].any()]
    if trained and idle == second:
        raise YetoError(
            "E_DAMAGED",
            "every LoRA B matrix is zero after training, so the adapter has no effect",
            str(path),
            "check --inner-lr and the loss in metrics.jsonl",
        )
    if trained and idle:
        log.warning(
            f"{len(idle)} of {len(second)} adapted layers received no gradient, starting with "
            f"{idle[0].partition('.lora_B.')[0].removeprefix('base_model.model.')}"
        )
