# SPDX-License-Identifier: Apache-2.0
"""Writes a policy's weights as an engine loads them, for a release."""

import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.learner.process.full_disk import waiting_for_space
from yeto.rl.ports import PROBE_TOKENS
from yeto.rl.samples import Sample
from yeto.tasks.causal_lm.artifact import WEIGHTS
from yeto.tasks.causal_lm.model import ADAPTER
from yeto.tasks.causal_lm.whole_model import WholeModel

_DTYPE_FLAGS = {torch.float32: "fp32", torch.bfloat16: "bf16", torch.float16: "fp16"}


def probe_sample(ids: Sequence[int]) -> Sample:
    """The first of `ids` as a sample in which all tokens but the first were generated."""
    tokens = np.resize(np.array(ids, np.int32), min(max(2, len(ids)), PROBE_TOKENS))
    return Sample(tokens, np.arange(len(tokens)) > 0, np.zeros(len(tokens), np.float32), ())


class ServableWeights:
    def __init__(self, options: Options, model: TrainableModel, base: BaseFolder) -> None:
        self._model, self._base, self._full = model, base, options.tuning == "full"
        self.kind = str(options.rl_release_format)
        if self.kind == "auto":
            whole = "delta" if model.dtype == torch.bfloat16 else "full"
            self.kind = whole if self._full else "adapter"
        self.dtype = torch.bfloat16 if self.kind == "delta" else model.dtype

    @cached_property
    def whole(self) -> WholeModel:
        return WholeModel(self._model, self._base)

    def write(self, folder: Path, tensors: Mapping[str, torch.Tensor]) -> None:
        from safetensors import SafetensorError

        try:
            waiting_for_space(lambda: self._write(folder, tensors))
        except (OSError, SafetensorError) as error:
            what = f"the policy's weights cannot be written: {error}"
            raise YetoError("E_IO", what, str(folder), "free disk space") from error

    def _write(self, folder: Path, tensors: Mapping[str, torch.Tensor]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        if self._full:
            self.whole.write_for_engine(folder, tensors, self.dtype)
        elif self.kind == "adapter":
            self._write_adapter(folder, tensors)
        else:
            with tempfile.TemporaryDirectory(dir=folder.parent) as adapter:
                self._write_adapter(Path(adapter), tensors)
                self._merge(Path(adapter), folder)

    def _write_adapter(self, folder: Path, tensors: Mapping[str, torch.Tensor]) -> None:
        from safetensors.torch import save_file

        config = self._model.model.peft_config[ADAPTER]
        config.base_model_name_or_path = self._base.reference
        config.save_pretrained(folder)
        host = {name: tensor.detach().cpu() for name, tensor in tensors.items()}
        save_file(host, folder / WEIGHTS, {"format": "pt"})
        if self._model.inherited:
            self._model.inherited.complete(folder)

    def _merge(self, adapter: Path, folder: Path) -> None:
        """`yeto merge` streams the base from its files, so it does not matter how it is sharded."""
        command = [sys.executable, "-P", "-m", "yeto", "merge"]
        command += [f"--adapter={adapter}", f"--out={folder}"]
        command += [f"--base={self._base.path}", f"--dtype={_DTYPE_FLAGS[self.dtype]}"]
        command += ["--allow-unchanged"]  # Policy version 0 is the base model.
        done = subprocess.run(command, capture_output=True, text=True, errors="replace")
        if done.returncode != 0:
            what = "the adapter cannot be merged for a release"
            raise YetoError("E_MODEL", what, done.stderr.strip(), "use --rl-release-format adapter")
        (folder / "yeto_manifest.json").unlink()  # A release has a manifest of its own.
