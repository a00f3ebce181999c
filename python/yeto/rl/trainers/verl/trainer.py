# SPDX-License-Identifier: Apache-2.0
"""--rl-backend verl: verl's FSDP2 or Megatron engine makes the passes and the optimizer steps."""

import math
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch

from yeto.backends.torch.distributed import start_alone
from yeto.backends.torch.model import disable_dropout
from yeto.backends.torch.offload import offload, restore
from yeto.backends.torch.trainer import TorchRanks, configure_torch
from yeto.learner.trainer import StepResult
from yeto.rl.trainers.batch_loss import BatchLoss, split_scores
from yeto.rl.trainers.framework import FrameworkTrainer, NamedTensors, Part
from yeto.rl.trainers.fsdp_policy import FsdpPolicy
from yeto.rl.trainers.fsdp_state import FsdpState
from yeto.rl.trainers.port import Scores, TrainingSample
from yeto.rl.trainers.servable import probe_sample
from yeto.rl.trainers.verl import command_line, hydra_value
from yeto.rl.trainers.verl.worker import FILLER, import_engine, make_batch, start_worker
from yeto.tasks.causal_lm.model import ADAPTER


class VerlTrainer(FrameworkTrainer, TorchRanks):
    def start(self) -> None:
        options = self.options
        configure_torch(options)
        start_alone(self.device.type)
        self._fsdp = self.backend.island_backend == "fsdp"
        import_engine(self.backend.island_backend)
        overrides = command_line(options, self.start_base, self.backend.island_backend)
        if self._fsdp and options.tuning == "lora":  # Only the model can tell these.
            adapter = self.host.model.peft_config[ADAPTER]
            overrides.append(f"model.target_modules={hydra_value(adapter.target_modules)}")
            overrides.append(f"model.exclude_modules={hydra_value(adapter.exclude_modules)}")
        self.overrides = overrides
        self.worker, self._frozen = start_worker(overrides, self), None
        if self.spec.kl_coef and options.tuning == "full":
            self._frozen = start_worker([*overrides, "engine.forward_only=true"], self)
        self._engine = engine = self.worker.engine
        if self._fsdp:
            self._state: Any = FsdpState(engine.module, engine.optimizer)
        else:
            from yeto.rl.trainers.megatron_state import MegatronState

            decay = options.weight_decay
            self._state = MegatronState(engine.module, engine.optimizer, self.host, decay)
        self._batch_loss, self._loss_sum, self._awaits_step = BatchLoss(self.spec), 0.0, False
        self.check_packing(self._packing_leaks)

    def score(
        self, samples: Sequence[TrainingSample], temperature: float, reference: bool
    ) -> list[Scores]:
        restore()
        worker = self._frozen if reference and self._frozen else self.worker
        engine, without_adapter = worker.engine, reference and self.options.tuning == "lora"
        with engine.eval_mode(disable_auto_offload=True), torch.no_grad():
            with engine.disable_adapter() if without_adapter else nullcontext():
                scores, _ = self._passes(worker, samples, temperature, train=False)
                if self._fsdp:  # Gathered copies would hide the parameters from the optimizer.
                    self._state.reshard()
        return scores

    def accumulate(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        restore()
        self._awaits_step = True
        engine, temperature = self._engine, self.options.rollout_temperature
        with engine.train_mode(disable_auto_offload=True, zero_grad_on_exit=False):
            if self._fsdp:
                disable_dropout(engine.module)
            engine.optimizer_zero_grad()
            scores, self._loss_sum = self._passes(self.worker, samples, temperature, train=True)
        return scores

    def step(self, denominator: float, lr: float) -> StepResult:
        restore()
        self._awaits_step = False
        engine, loss, norm = self._engine, self._loss_sum / denominator, math.nan
        self._state.scale_gradients(1 / denominator)
        if self._fsdp and math.isfinite(loss):
            for group in engine.optimizer.param_groups:
                group["lr"] = lr
            norm = engine.optimizer_step()  # It skips a gradient that is not finite.
        elif math.isfinite(loss) and math.isfinite(norm := self._state.grad_norm()):
            self._state.begin_step(lr)
            engine.optimizer_step()
        engine.optimizer_zero_grad()
        return StepResult(math.isfinite(norm), loss, norm, norm > self.options.clip, lr, 0, 0)

    def read(self, part: Part) -> NamedTensors:
        restore()
        return self._state.read(part)

    def write(self, part: Part, tensors: NamedTensors) -> None:
        restore()
        self._state.write(part, tensors)

    def optimizer_state(self) -> Mapping[str, torch.Tensor]:
        restore()
        return self._state.optimizer_state(self.ranks.rank == 0)

    def load_optimizer_state(self, state: Mapping[str, torch.Tensor]) -> None:
        restore()
        self._state.load_optimizer_state(state)

    def free_memory(self) -> None:
        if not self._awaits_step:
            self._state.drop_gradients()
        offload(self.device, self)

    def _passes(
        self, worker: Any, samples: Sequence[TrainingSample], temperature: float, train: bool
    ) -> tuple[list[Scores], float]:
        """The scores and the summed loss of all ranks."""
        engine, found, losses = worker.engine, dict[int, Scores](), list[float]()

        def loss_function(model_output: Any, data: Any, dp_group: Any) -> Any:
            numbers = [number for number in data["numbers"].tolist() if number != FILLER]
            own = [samples[number] for number in numbers]
            if (logprobs := model_output.get("targets")) is None:
                targets = data["loss_mask"].values().bool()
                logprobs = model_output["log_probs"].values()[targets].float()
            found.update(zip(numbers, split_scores(own, logprobs), strict=True))
            loss = self._batch_loss(own if train else [], logprobs)
            losses.append(loss.item())
            return loss * engine.get_data_parallel_size(), {}  # verl averages over these ranks.

        if samples:
            batch = make_batch(worker, [one.sample for one in samples], temperature, self.packing)
            engine.forward_backward_batch(batch, loss_function, forward_only=not train)
        parts = self.ranks.gather((found, losses) if engine.is_mp_src_rank_with_outputs() else None)
        scores = {number: one for part, _ in filter(None, parts) for number, one in part.items()}
        total = sum(sum(part) for _, part in filter(None, parts))
        return [scores[number] for number in range(len(samples))], total

    def _packing_leaks(self) -> bool:
        """Whether a sample depends on the one before it, as in a recurrent layer."""
        if isinstance(self._engine.module, FsdpPolicy):
            workers = filter(None, (self.worker, self._frozen))
            return not all(worker.engine.module.packs for worker in workers)
        ranks, last = self._engine.get_data_parallel_size(), probe_sample(range(1, 9))
        first, second = (
            self._score([probe_sample([token] * 12)] * ranks + [last] * ranks, 1.0, False)[-1]
            for token in (9, 10)
        )
        return bool(np.abs(first.logprobs - second.logprobs).max() > self.tolerance.samples / 50)


TRAINER = VerlTrainer
