# SPDX-License-Identifier: Apache-2.0
"""What Yeto adds to Miles' FSDP and Megatron actors. Miles' own `train` computes advantages and
steps in one call, so these methods take its place, with the same parts."""

from abc import abstractmethod
from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from miles.backends.training_utils.data import DataIterator, get_batch
from miles.backends.training_utils.parallel import get_parallel_state
from miles.utils.data import get_minimum_num_micro_batch_size
from miles.utils.seqlen_balancing import get_seqlen_balanced_partitions

from yeto.backends.torch.offload import offload
from yeto.learner.trainer import StepResult
from yeto.rl.samples import Sample
from yeto.rl.trainers.batch_loss import BatchLoss, split_scores
from yeto.rl.trainers.miles.job import Arrays, Job, Outcome, as_tensors, in_chunks
from yeto.rl.trainers.port import TrainingSample

Batch = dict[str, Any]  # Miles' own type.


@dataclass
class Pass:
    """The state of `policy_loss` during one call of `run`."""

    samples: Sequence[TrainingSample]
    loss: BatchLoss | None  # None: only the scores are wanted.
    outcome: Outcome = field(default_factory=Outcome)


def targets_of(batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
    """The positions that predict a generated token, and these tokens."""
    positions = batch["full_loss_masks"][0].nonzero()[:, 0]
    return positions, batch["tokens"][0, positions + 1]


def policy_loss(
    args: Namespace, batch: Batch, logits: torch.Tensor, _reduce: object
) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    """Miles calls this for each micro-batch, by --custom-loss-function-path. In place of `logits`,
    the actors give it the log-probs of `targets_of`."""
    current: Pass = args.yeto_pass
    logprobs = logits
    numbers = [number for number in batch["numbers"] if number >= 0]
    samples = [current.samples[number] for number in numbers]
    current.outcome.scores.update(zip(numbers, split_scores(samples, logprobs), strict=True))
    loss = current.loss(samples, logprobs) if current.loss else logprobs.new_zeros(())
    current.outcome.loss += loss.item()
    return loss, {}


class YetoActor:
    """All ranks get the same calls with the same arguments."""

    args: Namespace
    state: Any  # FsdpState or MegatronState.

    @abstractmethod
    def forward_passes(self, batches: Iterator[Batch], count: int, args: Namespace) -> None:
        """Calls Miles' loss function, and if gradients are enabled, sets them."""

    @abstractmethod
    def as_reference(self) -> Any:
        """A context in which the passes are those of the base model."""

    @abstractmethod
    def gradient_norm(self) -> float: ...

    @abstractmethod
    def update(self, lr: float) -> None:
        """The optimizer's step."""

    @property
    def device(self) -> torch.device:
        return torch.empty(0, device=torch.cuda.current_device()).device

    def attach(self, job: Job) -> None:
        """Follows Miles' `init`."""
        self.job, self._awaits_step = job, False
        self._loss = BatchLoss(job.spec)
        self._moments: dict[str, torch.Tensor] = {}

    def run(
        self, samples: Sequence[TrainingSample], temperature: float, mode: str, packing: bool
    ) -> Outcome:
        """`mode` is "train", "score" or "reference"."""
        current = Pass(samples, self._loss if mode == "train" else None)
        self._awaits_step |= mode == "train"
        group = get_parallel_state().intra_dp
        plan = self._micro_batches([one.sample for one in samples], group.size, packing)
        if mode == "reference":
            with self.as_reference():
                return self._run(current, plan[group.rank :: group.size], temperature)
        return self._run(current, plan[group.rank :: group.size], temperature)

    def step(self, loss: float, denominator: float, lr: float) -> StepResult:
        self._awaits_step = False
        loss, norm = loss / denominator, self.gradient_norm() / denominator
        applied, clip = bool(np.isfinite([loss, norm]).all()), self.job.options.clip
        if applied:
            self.state.scale_gradients(min(1.0, clip / (norm + 1e-6)) / denominator)
            self.update(lr)
        return StepResult(applied, loss, norm, applied and norm > clip, lr, 0, 0)

    def read(self, part: str) -> Iterator[Arrays]:
        """`part` is "weights", "release", "gradients" or "optimizer". Only rank 0 gets anything."""
        first = self.args.rank == 0
        if part == "optimizer":
            return in_chunks(self.state.optimizer_state(keep=first).items())
        if part == "release":
            return in_chunks(
                (name, value.bfloat16() if name in self.job.rounded else value)
                for name, value in self.state.read("weights")
                if first
            )
        return in_chunks(named for named in self.state.read(part) if first)

    def write(self, part: str, chunk: Arrays) -> None:
        if part == "optimizer":
            self._moments.update(as_tensors(chunk))
        else:
            self.state.write(part, as_tensors(chunk))

    def load_optimizer_state(self) -> None:
        """What `write` has collected."""
        self.state.load_optimizer_state(self._moments)
        self._moments = {}

    def free_memory(self) -> None:
        if not self._awaits_step:
            self.state.drop_gradients()
        offload(self.device, self)

    def _micro_batches(
        self, samples: Sequence[Sample], ranks: int, packing: bool
    ) -> list[list[int]]:
        """The numbers of their samples. There are equally many for each rank, so some may be
        empty."""
        lengths = [len(one.ids) for one in samples]
        size = self.job.options.micro_batch_size if packing else 1
        if size:
            count = -(-len(lengths) // size)
        else:
            count = get_minimum_num_micro_batch_size(lengths, self.args.max_tokens_per_gpu)
        count = -(-count // ranks) * ranks
        if size or count >= len(lengths):
            order = sorted(range(len(lengths)), key=lengths.__getitem__)
            return [order[first::count] for first in range(count)]
        return list(get_seqlen_balanced_partitions(lengths, count, equal_size=False))

    def _run(self, current: Pass, plan: list[list[int]], temperature: float) -> Outcome:
        args = Namespace(**vars(self.args), yeto_pass=current)
        args.rollout_temperature = temperature
        args.global_batch_size = 1  # The step divides.
        batches = (self._batch(current.samples, numbers) for numbers in plan)
        with torch.set_grad_enabled(current.loss is not None):
            self.forward_passes(batches, len(plan), args)
        return current.outcome if get_parallel_state().tp.rank == 0 else Outcome()

    def _batch(self, samples: Sequence[TrainingSample], numbers: list[int]) -> Batch:
        """A response reaches from the first to the last generated token, with tool results
        masked. A rank without samples gets two masked tokens, since all ranks make each pass."""
        rows: list[tuple[Any, Any]] = [] if numbers else [(np.zeros(2), np.zeros(1))]
        for sample in (samples[number].sample for number in numbers):
            first, last = np.flatnonzero(sample.loss_mask)[[0, -1]]
            rows.append((sample.ids[: last + 1], sample.loss_mask[first : last + 1]))
        device = torch.cuda.current_device()
        data = {
            "numbers": numbers or [-1],
            "tokens": [torch.tensor(ids, dtype=torch.long, device=device) for ids, _ in rows],
            "loss_masks": [torch.tensor(mask, dtype=torch.int, device=device) for _, mask in rows],
            "total_lengths": [len(ids) for ids, _ in rows],
            "response_lengths": [len(mask) for _, mask in rows],
        }
        padding = self.args.data_pad_size_multiplier
        batch: Batch = get_batch(
            DataIterator(data, len(rows)), list(data), padding, get_position_ids=True
        )
        return batch
