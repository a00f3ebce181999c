# SPDX-License-Identifier: Apache-2.0
"""--rl-backend native: the PyTorch backend of supervised training, with a policy-gradient task."""

import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from yeto.backends.torch.shard import gather_rows
from yeto.backends.torch.trainer import TorchTrainerBase
from yeto.errors import YetoError
from yeto.learner.batches import Work
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult, TrainerState
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.ports import Probe
from yeto.rl.samples import Sample
from yeto.rl.trainers.native_batch import Bin, distribute
from yeto.rl.trainers.native_task import PolicyLoss, PolicyTask
from yeto.rl.trainers.port import ROUGH_PROBE, PolicyTrainer, Scores, TrainingSample, tolerance_for
from yeto.tasks.causal_lm.artifact import WEIGHTS
from yeto.tasks.causal_lm.logprobs import Sampler
from yeto.tasks.causal_lm.model import ADAPTER
from yeto.tasks.causal_lm.whole_model import WholeModel

_PROBE_TOKENS = 32
_BIN_TOKENS_MIN = 2048  # Shorter packed sequences would make more passes than needed.
_DTYPE_FLAGS = {torch.float32: "fp32", torch.bfloat16: "bf16", torch.float16: "fp16"}


class NativeTrainer(TorchTrainerBase[PolicyTask], PolicyTrainer):
    @classmethod
    def import_libraries(cls, options: Options) -> None:
        PolicyTask.import_libraries(options)

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return PolicyTask.check(options)

    def __init__(self, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> None:
        if options.micro_batch_size is None:
            options = replace(options, seq_len=max(options.seq_len, _BIN_TOKENS_MIN))
        self._load(options, ranks, PolicyTask.fetch, partial(PolicyTask, spec=spec))
        self._loss = self._task.loss
        self.release_kind = _release_kind(options, self._model.dtype)
        self._release_dtype = torch.bfloat16 if self.release_kind == "delta" else self._model.dtype
        self.tolerance = tolerance_for(options, self._release_dtype == torch.float32)

    def forward(self, samples: Sequence[Sample], reference: bool = False) -> list[Scores]:
        if not reference:
            return self._score(samples, self._loss, self._loss.sampler)
        with self._task.reference() as loss:
            return self._score(samples, loss, Sampler(loss.sampler.temperature))

    def forward_backward(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        self._passes.run(self._optimizer, *self._bins(samples))
        return self._collect(self._loss)

    def optimizer_step(self, denominator: float, lr: float) -> StepResult:
        scale = self._optimizer.scale.value
        result = self._passes.apply(self._optimizer, Work(0, 0, denominator), lr)
        if result.applied and self._loss.value_head is not None:
            self._loss.value_head.step(denominator * scale)
        return result

    def state_dict(self) -> TrainerState:
        state, head = super().state_dict(), self._loss.value_head
        if head is None:
            return state
        return replace(state, values={**state.values, "value_head": head.state()})

    def load_state_dict(self, saved: TrainerState) -> None:
        super().load_state_dict(saved)
        if self._loss.value_head is not None and "value_head" in saved.values:
            self._loss.value_head.restore(saved.values["value_head"])

    def set_chat(self, stop_ids: Sequence[int], uses_template: bool) -> None:
        self._task.set_chat(stop_ids, uses_template)

    def free_memory(self) -> None:
        """Activations only: weights, gradient buffer and optimizer state stay on the device."""
        self._kind.empty_cache()

    def export(self, folder: Path, ids: Sequence[int]) -> Probe:
        model = self._model
        gathered = gather_rows(model.rows, self._ranks, folder.parent, torch.float32)
        tensors = gathered or dict(zip(model.names, model.tensors, strict=True))
        self._ranks.first(lambda: self._write(folder, tensors))
        tokens = np.resize(np.array(ids, np.int32), min(max(2, len(ids)), _PROBE_TOKENS))
        sample = Sample(tokens, np.arange(len(tokens)) > 0, np.zeros(len(tokens), np.float32), ())
        with self._as_released() as tolerance:
            (scores,) = self._score([sample], self._loss, Sampler())
        return Probe(tokens.tolist(), scores.logprobs.tolist(), tolerance)

    @contextmanager
    def _as_released(self) -> Iterator[float]:
        """Rounds the weights as the release does, where that is possible, and gives the probe's
        tolerance. Rounding is not noise: it drops every update below half a unit of bf16."""
        model, dtype = self._model, self._release_dtype
        if self._options.tuning != "full":
            rounded = self.release_kind != "adapter" and dtype != torch.float32
            yield ROUGH_PROBE if rounded else self.tolerance.probe
        elif dtype == model.dtype:
            yield self.tolerance.probe
        else:
            exact = model.dtype == torch.float32 and len(self._whole.dtypes()) == 1
            saved = [tensor.detach().to("cpu", copy=True) for tensor in model.tensors]
            try:
                for tensor in model.tensors:
                    tensor.data.copy_(tensor.data.to(dtype))
                yield tolerance_for(self._options, exact).probe
            finally:
                model.assign(saved)

    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        """By the estimate, since the samples are not known yet. Running out of memory halves it."""
        if self._kind.is_host or self._model.sharded:
            return 1
        return int(min(self._ranks.gather(max(filter(self._memory.fits, (2, 4, 8)), default=1))))

    def _bins(self, samples: Sequence[TrainingSample]) -> tuple[list[Bin], list[Bin]]:
        """This rank's, and with FSDP those of the rank that has most: all make as many passes."""
        vocabulary = self._model.base.get_input_embeddings().weight.shape[0]
        for sample in (one.sample for one in samples):
            if sample.loss_mask[0] or not 0 <= sample.ids.min() <= sample.ids.max() < vocabulary:
                what = "a sample has no prompt, or a token that is not in the model's vocabulary"
                raise YetoError("E_DATA", what, hint="check that the engine serves --model")
        bin_tokens = 0 if self._options.micro_batch_size else self._options.seq_len
        shares = distribute(samples, self._ranks.size, bin_tokens, self._task.packing)
        return shares[self._ranks.rank], max(shares, key=len) if self._model.sharded else []

    def _score(self, samples: Sequence[Sample], loss: PolicyLoss, sampler: Sampler) -> list[Scores]:
        untrained = [TrainingSample(one, np.zeros(one.loss_mask.sum())) for one in samples]
        for batch in self._passes.batches(*self._bins(untrained)):
            loss.score(batch.to(self._model.device), sampler)
        return self._collect(loss)

    def _collect(self, loss: PolicyLoss) -> list[Scores]:
        found = {k: one for part in self._ranks.gather(loss.scores) for k, one in part.items()}
        loss.scores = {}
        return [found[number] for number in range(len(found))]

    @cached_property
    def _whole(self) -> WholeModel:
        return WholeModel(self._model, self.base)

    def _write(self, folder: Path, tensors: dict[str, torch.Tensor]) -> None:
        from safetensors import SafetensorError

        try:
            folder.mkdir(parents=True, exist_ok=True)
            if self._options.tuning == "full":
                self._whole.write_for_engine(folder, tensors, self._release_dtype)
            elif self.release_kind == "adapter":
                self._write_adapter(folder, tensors)
            else:
                with tempfile.TemporaryDirectory(dir=folder.parent) as adapter:
                    self._write_adapter(Path(adapter), tensors)
                    self._merge(Path(adapter), folder)
        except (OSError, SafetensorError) as error:
            what = f"the policy's weights cannot be written: {error}"
            raise YetoError("E_IO", what, str(folder), "free disk space") from error

    def _write_adapter(self, folder: Path, tensors: dict[str, torch.Tensor]) -> None:
        from safetensors.torch import save_file

        config = self._model.model.peft_config[ADAPTER]
        config.base_model_name_or_path = self.base.reference
        config.save_pretrained(folder)
        host = {name: tensor.detach().cpu() for name, tensor in tensors.items()}
        save_file(host, folder / WEIGHTS, {"format": "pt"})

    def _merge(self, adapter: Path, folder: Path) -> None:
        """`yeto merge` streams the base from its files, so it does not matter how it is sharded."""
        command = [sys.executable, "-m", "yeto", "merge", f"--adapter={adapter}", f"--out={folder}"]
        command += [f"--base={self.base.path}", f"--dtype={_DTYPE_FLAGS[self._release_dtype]}"]
        command += ["--allow-unchanged"]  # Policy version 0 is the base model.
        done = subprocess.run(command, capture_output=True, text=True, errors="replace")
        if done.returncode != 0:
            what = "the adapter cannot be merged for a release"
            raise YetoError("E_MODEL", what, done.stderr.strip(), "use --rl-release-format adapter")
        (folder / "yeto_manifest.json").unlink()  # A release has a manifest of its own.


def _release_kind(options: Options, dtype: torch.dtype) -> str:
    wanted, full = str(options.rl_release_format), options.tuning == "full"
    if wanted == "adapter" and full:
        what = "--rl-release-format adapter needs --tuning lora"
        raise YetoError("E_CONFLICT", what, hint="use --rl-release-format delta or full")
    if wanted != "auto":
        return wanted
    return "adapter" if not full else "delta" if dtype == torch.bfloat16 else "full"


TRAINER = NativeTrainer
