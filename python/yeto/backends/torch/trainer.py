# SPDX-License-Identifier: Apache-2.0
"""The PyTorch `Trainer`: optimizer, micro-batches, ranks and devices around a `Task`."""

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch

from yeto._core import mem
from yeto.backends.torch import distributed, state
from yeto.backends.torch._context_parallel import RowGroup
from yeto.backends.torch._gradient_transfers import GradientTransfers
from yeto.backends.torch._sizing import RankStep, Sizing
from yeto.backends.torch.autoscale import MicroBatches, try_passes
from yeto.backends.torch.cuda import use_expandable_segments
from yeto.backends.torch.devices import DEVICES, check_kernels, device_kind
from yeto.backends.torch.memory import Memory, island_optimizer, memory_needed
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.offload import restore
from yeto.backends.torch.optimizer import Optimizer, tensor_roles
from yeto.backends.torch.shard import gather_rows
from yeto.backends.torch.task import Task, TaskBase, find_task, tally_of
from yeto.learner import fast_paths
from yeto.learner.base import BaseFolder
from yeto.learner.batches import Step, mean_loss
from yeto.learner.data.training import ONE_EXAMPLE
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.options import Options
from yeto.learner.process.crash import record_hung_collective
from yeto.learner.process.memory_level import memory_level, reduced
from yeto.learner.ranks import Ranks
from yeto.learner.tally import Tally
from yeto.learner.token_data import TokenData
from yeto.learner.trainer import StepResult, TensorRole, Trainer, TrainerBase, TrainerState

_PROBE_TOKENS = 512


def configure_torch(options: Options) -> None:
    """Applies --threads, --deterministic and --fast-paths to this process."""
    fast_paths.select(options)
    if options.threads is not None:
        torch.set_num_threads(max(1, options.threads // options.ranks))
    if options.deterministic:
        from transformers.trainer_utils import enable_full_determinism

        enable_full_determinism(options.seed)


class TorchRanks(TrainerBase):
    """A trainer whose ranks are torch.distributed processes with one device each."""

    @classmethod
    def start_ranks(cls, options: Options, arguments: Sequence[str]) -> Ranks:
        seat, on_hang = options.seat or 0, partial(record_hung_collective, Path(options.out_dir))
        return distributed.start(options.ranks, arguments, seat, options.device, on_hang)

    @classmethod
    def device_problem(cls, device: str, count: int) -> str | None:
        kind = device_kind(device)
        # The machine was rented for its accelerators, so finding none is a problem too.
        return (DEVICES[0] if kind.is_host else kind).problem(count)

    @classmethod
    def has_device(cls, device: torch.device, index: int) -> bool:
        kind = device_kind(device.type)
        return kind.is_host or index < kind.count()

    @classmethod
    def use_device(cls, index: int, device: str = "auto") -> None:
        distributed.choose_card(index, device)


class TorchTrainerBase[T: TaskBase](TorchRanks):
    """Optimizer and state around a task, for supervised training and RL."""

    def _load(
        self,
        options: Options,
        ranks: Ranks,
        fetch: Callable[[Options], BaseFolder],
        task: Callable[[Options, BaseFolder, Ranks], T],
    ) -> None:
        configure_torch(options)
        check_kernels(options)
        self.base = fetch(options)
        if ranks.rank == 0:  # One rank hashes the files for all.
            self.open(self.base)
        self._options = options
        self._ranks = ranks
        self._task = task(options, self.base, ranks)
        if ranks.size > 1:
            digest = ranks.first(lambda: self.base_digest.result())
            self.base_digest = Future()
            self.base_digest.set_result(digest)
        self._model = self._task.model
        self._kind = device_kind(self._model.device.type)
        self._gathered: dict[str, torch.Tensor] = {}

    def prepare(self, emit: Callable[[dict[str, Any]], None]) -> None:
        options, model = self._options, self._model
        whole, each = memory_needed(model, island_optimizer(options))
        kept = "their sum" if options.exchanges_gradients else "optimizer state"
        log.info(
            f"memory for weights, gradients and {kept}: {whole / 2**20:,.0f} MiB "
            f"({each} bytes per trainable parameter), without activations"
        )
        self._optimizer = Optimizer(model, self._task.loss, options, self._ranks)
        self._task.use_constant_weights(self._optimizer.constant_weights)
        images = getattr(self._task, "processor", None) is not None
        self._memory = Memory(
            options, self.base.config, model.device, model.dtype, images, self.base.tensors
        )
        self._memory.train.sharded = model.sharded
        self._memory.train.liger = self._task.fused_kernels
        self._task.describe_memory(self._memory)
        sizing = self._sizing = Sizing(options, self._task, self._memory)
        passes = self._passes = MicroBatches(
            options.micro_batch_size or 1, self._task.collate, model.sharded, sizing.lighten, sizing
        )
        if not self._kind.is_host and (model.sharded or self._plan_split()[0] > 1):
            self._check_estimate()
        self._task.row_group = self._choose_row_group()
        sizing.limit_evaluation(self._rank_tokens(self._memory.train.evaluation_tokens))
        passes.size = self._find_micro_batch_size(emit)
        if memory_level():
            self._reduce_passes()
        sizing.adapt(sizing.largest_pass)
        if sizing.has_estimate:
            log.info(sizing.describe())
        log.info(self._memory.estimate_text(passes.size, sizing.largest_pass / passes.size))
        if options.memory_limit and not self._memory.fits(1, sizing.largest_pass):
            flag = "--resolution" if options.is_diffusion else "--seq-len"
            log.warning(f"the largest pass probably needs more than --memory-limit; lower {flag}")
        state.seed_generators(options.seed, options.seat or 0, self._ranks.rank)

    def parameters(self) -> TrainableModel:
        return self._model

    @property
    def loaded_task(self) -> T:
        return self._task

    def step_metrics(self, tokens_per_s: float) -> dict[str, Any]:
        metrics = {"micro_batch": self._passes.size, **self._memory.speed(tokens_per_s)}
        peak = self._kind.peak_memory()
        return metrics if peak is None else {**metrics, "mem_bytes": peak}

    def describe_memory_peak(self) -> str:
        return self._memory.peak_text()

    def state_dict(self) -> TrainerState:
        saved = state.capture(self._model, self._optimizer)
        return replace(saved, values={**saved.values, **self.step_settings()})

    def load_state_dict(self, saved: TrainerState) -> None:
        state.load(saved, self._model, self._optimizer)
        self.restore_step_settings(saved.values)

    def step_settings(self) -> dict[str, Any]:
        return {"micro_batch": self._passes.size, "loss_scale": self._optimizer.scale.state()}

    def restore_step_settings(self, values: Mapping[str, Any]) -> None:
        if "micro_batch" in values:  # Not in a cut of another RL backend.
            self._passes.size = min(self._passes.size, int(values["micro_batch"]))
            self._optimizer.scale.restore(values["loss_scale"])

    def contents(self) -> Contents:
        return self._task.contents()

    @contextmanager
    def gathered(self, scratch: Path) -> Iterator[None]:
        restore()
        self._gathered = gather_rows(self._model.rows, self._ranks, scratch, self._task.saved_dtype)
        try:
            yield
        finally:
            self._gathered = {}

    def save(self, folder: Path, trained: bool) -> None:
        restore()
        self._task.save(folder, trained, self._gathered)

    def save_config(self, folder: Path) -> bool:
        return self._task.save_config(folder)

    @abstractmethod
    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        """Plans the passes, and returns the sequences of one. That is the same on all ranks."""

    def _reduce_passes(self) -> None:
        """After the plan, which may also have set the batch size."""
        log.warning(f"an earlier start ran out of memory: saving more (level {memory_level()})")
        self._passes.size = reduced(self._passes.size)

    def _probe_sequences(self) -> Sequence[Any]:
        """Those with which memory could be measured, the longest first."""
        return ()

    def _island_step(self) -> "mem.IslandStep | None":
        """None if only the limit of a row's length is known."""
        return None

    def _plan_split(self) -> tuple[int, int]:
        """As `Sizing.plan_split`, and the same on all ranks."""
        size, above_tokens = self._ranks.share(self._sizing.plan_split(self._island_step()))
        return size, above_tokens

    def _choose_row_group(self) -> RowGroup | None:
        """The ranks with which this one splits long rows, if any."""
        ranks, given = self._ranks, self._options.context_parallel
        size, above_tokens = self._plan_split()
        if given and size != given:
            log.warning(f"--context-parallel {given} is lowered to {size}, which divides the ranks")
        if size == 1:
            return None
        group = RowGroup(size, above_tokens)
        if problem := next(filter(None, ranks.gather(self._task.split_problem(group))), None):
            log.warning(f"rows are not split over ranks: {problem}")
            return None
        which = f"examples of more than {above_tokens:,} tokens" if above_tokens else "all examples"
        log.info(f"{which} are split over {size} ranks (context parallelism)")
        return group

    def _rank_tokens(self, longest: float) -> float:
        """The most that one rank computes of a sample, if the longest has so many tokens."""
        group = self._task.row_group
        return max(min(longest, group.above_tokens), longest / group.size) if group else longest

    def _check_estimate(self) -> None:
        """Ranks that share a model or a row cannot retry a step, so they rely only on an estimate
        that they have measured."""
        sizing, options = self._sizing, self._options
        if options.micro_batch_size and options.gradient_checkpointing != "auto":
            return
        # A model that cannot pack has an attention of its own, whose memory may grow quadratically.
        candidates = self._probe_sequences() if self._model.packs else ()
        probe = next((one for one in candidates if sizing.can_measure(one.tokens)), None)
        if not all(self._ranks.gather(probe is not None)):
            log.info("the memory estimate cannot be checked, so all layers are recomputed")
            sizing.drop_estimate()
            return
        if memory_level():  # The measurement keeps some layers, and may be what did not fit.
            return
        batch = self._task.collate([probe]).without_targets()

        def run_pass() -> None:
            if problem := try_passes(self._optimizer, [batch]):
                self._passes.handle_out_of_memory(torch.OutOfMemoryError(problem))

        self._optimizer.runs_empty_passes = True
        sizing.measure(run_pass)
        self._optimizer.runs_empty_passes = self._model.sharded


class TorchTrainer(TorchTrainerBase[Task], Trainer):
    supports = {}
    splits_evaluation = True
    _hardware: str  # For which the passes were planned.

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        find_task(options.task).import_libraries(options)

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return find_task(options.task).check(options)

    def __init__(self, options: Options, ranks: Ranks) -> None:
        task = find_task(options.task)
        if device_kind(options.device).name == "cuda" and torch.cuda.is_available():
            use_expandable_segments()
        self._load(options, ranks, task.fetch, task)
        self.data, self.has_reference = self._task.data, self._task.has_reference

    def set_reference(self, adapter: Sequence[np.ndarray] | None) -> None:
        spare = self._optimizer.spare() if hasattr(self, "_optimizer") else []  # See `prepare`.
        self._task.set_reference(adapter, self.base_digest.result(), spare)

    def step_metrics(self, tokens_per_s: float) -> dict[str, Any]:
        metrics = super().step_metrics(tokens_per_s)
        if self._pass_tokens:
            tokens = self._sizing.reduced_tokens or self._pass_tokens
            sequence = self.data.training.options.seq_len * self._options.kind.sequences
            metrics |= {"micro_batch": math.ceil(tokens / sequence), "pass_tokens": tokens}
        return metrics

    def step_settings(self) -> dict[str, Any]:
        settings = super().step_settings()
        if self._pass_tokens:
            settings["pass_tokens"] = {self._hardware: self._pass_tokens}
        return settings

    def restore_step_settings(self, values: Mapping[str, Any]) -> None:
        """On the same hardware the passes stay as they were, and so round alike, if they fit."""
        super().restore_step_settings(values)
        if self._pass_tokens and (saved := values.get("pass_tokens", {}).get(self._hardware)):
            self._sizing.pass_tokens = min(self._pass_tokens, int(saved))

    def step(self, batch: Step, lr: float) -> StepResult:
        bins, following = self._in_passes(batch.bins), self._in_passes(batch.following)
        batch = replace(batch, bins=bins, following=following)
        own = slice(self._ranks.rank, None, self._ranks.size)
        self._task.prefetch([*batch.bins[own], *batch.following[own]])
        self._task.begin_step(batch, self._ranks, self._passes.size)
        result, computed = self._passes.step(self._optimizer, batch, self._ranks, lr)
        parts = self._ranks.gather(self.take_tally()) if tally_of(self._task.loss) else []
        return replace(result, computed=computed, tally=Tally().merge(parts))

    def _in_passes(self, sequences: Sequence[Any]) -> list[Any]:
        """The same examples as this island computes them. Entry j belongs to rank j mod ranks."""
        group, tokens, ranks = self._task.row_group, self._pass_tokens, self._ranks.size
        examples = self._text.in_passes(sequences, ONE_EXAMPLE) if group else []
        long = [one for one in examples if group and group.takes(one)]
        if group is None or not (long or (not tokens and any(map(group.takes, sequences)))):
            return self._text.in_passes(sequences, tokens, ranks) if tokens else list(sequences)
        short = [one for one in examples if not group.takes(one)]
        if self._packs:
            short = self._text.in_passes(short, tokens or group.above_tokens, ranks)
        train = self._memory.train
        capacity = int(max(train.longest_example, group.size * tokens or train.seq_len))
        return [*group.spread(self._text.in_passes(long, capacity, ranks // group.size)), *short]

    @property
    def ranks_per_row(self) -> int:
        return self._task.row_group.size if self._task.row_group else 1

    def split_heldout(self, batch: Step) -> Step | None:
        group = self._task.row_group
        if group is None or not any(map(group.takes, batch.bins)):
            return None
        (joined,) = self._text.in_passes(batch.bins, 2 * batch.work.tokens)
        positions = (position for one in batch.bins for position in one.positions)
        parts = dict(zip(positions, batch.parts, strict=False))  # A training batch has none.
        return Step([group.own(joined)], parts=[parts[one] for one in joined.positions if parts])

    def call_between_passes(self, callback: Callable[[], None]) -> None:
        self._optimizer.after_pass = callback

    def take_tally(self) -> Tally:
        return (tally_of(self._task.loss) or Tally()).take()

    def accumulate(self, batch: Step) -> StepResult:
        return self.step(batch, 0.0)  # The optimizer is a `GradientSum`.

    def take_gradient(self, out: np.ndarray | None) -> None:
        self._optimizer.inner.take(out)

    def gradient_transfers(self) -> GradientTransfers | None:
        is_overridden = type(self).take_gradient is not TorchTrainer.take_gradient
        if is_overridden or self._model.slices:
            return None
        return GradientTransfers(self._model, self._optimizer, self._ranks)

    def tensor_roles(self) -> list[TensorRole]:
        return tensor_roles(self._model, self._options)

    def evaluate(self, batches: Iterable[Step]) -> float:
        return mean_loss(batches, self._losses)

    def example_losses(self, batches: Iterable[Step]) -> list[list[float]]:
        if type(self).evaluate is not TorchTrainer.evaluate:  # A subclass has a loss of its own.
            return super().example_losses(batches)
        return self._losses(batches)

    @torch.no_grad()
    def _losses(self, batches: Iterable[Step]) -> list[list[float]]:
        task, losses = self._task, []
        of_examples = getattr(task.loss, "example_losses", lambda batch: [task.loss(batch)])
        self._model.model.eval()
        try:
            for step in batches:
                task.begin_step(step, Ranks(), len(step.bins))
                batch = task.collate(step.bins).to(self._model.device)
                losses.append(list(map(float, of_examples(batch))))
        finally:
            self._model.model.train()
        return losses

    def sample(self, prompt: str) -> str:
        return self._task.sample(prompt)

    def sample_adapters(self) -> dict[str, bytes]:
        return self._task.sample_adapters()

    def sample_grid(self, between: Callable[[], None]) -> bytes:
        return self._task.sample_grid(between)

    @property
    def _text(self) -> TokenData:
        return cast(TokenData, self.data)

    @property
    def _packs(self) -> bool:
        return isinstance(self.data, TokenData) and getattr(self._task, "packing", False)

    @property
    def _pass_tokens(self) -> int:
        """As that of `Sizing`, which a trainer with a `prepare` of its own does not have."""
        return self._sizing.pass_tokens if hasattr(self, "_sizing") else 0

    def _probe_sequences(self) -> Sequence[Any]:
        if not isinstance(self.data, TokenData):
            return ()
        examples = self._text.in_passes(self._task.longest, ONE_EXAMPLE)
        has_images = getattr(self._task, "processor", None) is not None
        return examples if has_images else [*examples, self._text.excerpt(_PROBE_TOKENS)]

    def _island_step(self) -> "mem.IslandStep | None":
        if not isinstance(self.data, TokenData):
            return None
        examples, train = self.data.training.island_batch, self._memory.train
        return mem.IslandStep(examples, train.example_tokens, train.longest_example)

    def _find_micro_batch_size(self, emit: Callable[[dict[str, Any]], None]) -> int:
        sizing, passes = self._sizing, self._passes
        if not sizing.has_estimate:
            return int(self._options.micro_batch_size or self._size_by_trying())
        if self._options.micro_batch_size:
            sizing.plan(self._rank_step(), self._memory.given_tokens() / self.ranks_per_row)
            return passes.size
        self._plan_passes()
        if not self._model.sharded:
            while problem := passes.try_pass(self._optimizer, fullest := self._fullest_pass()):
                passes.handle_out_of_memory(torch.OutOfMemoryError(problem))
            positions = self._task.count_positions(fullest, self._task.collate(fullest))
            if self._ranks.rank == 0 and (event := self._memory.calibrate(1, positions)):
                emit(event)
            # An evaluation worker will need memory that no measurement sees.
            is_limited = sizing.reduced_tokens or self._options.eval_worker or self._task.row_group
            if self._packs and not is_limited:
                sizing.try_larger(self._rank_step(), self._try_tokens)
        own_tokens = min(sizing.pass_tokens, sizing.reduced_tokens or sizing.pass_tokens)
        sizing.pass_tokens = min(self._ranks.gather(own_tokens))
        sizing.reduced_tokens = 0
        return int(min(self._ranks.gather(passes.size)))

    def _reduce_passes(self) -> None:
        super()._reduce_passes()
        if self._packs:
            tokens = self._pass_tokens or self.data.training.options.seq_len
            self._pack_passes(reduced(tokens))

    def _try_tokens(self, tokens: int) -> int:
        sequences = self._text.fullest_pass(tokens)
        problem = self._passes.try_pass(self._optimizer, sequences)
        return 0 if problem else sum(one.tokens for one in sequences)

    def _size_by_trying(self) -> int:
        if self._task.row_group:
            return 1
        if self._model.sharded and not self._kind.is_host:
            if self._packs and self._memory.shape:  # The plan may have no space for more.
                self._pack_passes(self._memory.train.longest_example)
            return 1
        own = math.ceil(self.data.training.sequences / self._ranks.size)
        size = self._passes.find_size(self._optimizer, self._task.longest[:own])
        return int(min(self._ranks.gather(size)))

    def _rank_step(self) -> RankStep:
        """In examples if they are packed, and otherwise in the longest possible sequences."""
        training, train = self.data.training, self._memory.train
        samples, longest = training.rank_batch, self._rank_tokens(train.longest_example)
        if self._packs:
            return RankStep(samples, min(train.example_tokens, longest), longest)
        group = training.sequence_tokens  # A group of padded examples takes a whole pass.
        tokens = max(longest, self._rank_tokens(group))
        return RankStep(1 if group else samples, tokens, tokens)

    def _plan_passes(self) -> None:
        step, training = self._rank_step(), self.data.training
        plan = self._sizing.plan(step)
        if self._packs:
            self._pack_passes(plan.capacity)
        else:
            self._passes.size = max(1, int(plan.capacity / step.max_tokens))
        efficient = self._ranks.share(math.ceil(plan.efficient_samples))
        self.data.training = training.with_min_micro_batch(efficient)

    def _pack_passes(self, tokens: float) -> None:
        self._sizing.pass_tokens = int(tokens)
        self._sizing.largest_pass = max(self._sizing.largest_pass, int(tokens))
        gpu = self._ranks.share(self._memory.device_name)
        self._hardware = f"{self._ranks.size} x {gpu}"

    def _fullest_pass(self) -> Sequence[Any]:
        """The sequences of a pass that takes about the most memory."""
        if self._task.row_group:  # The longest examples are not computed by one rank.
            return [self._text.excerpt(self._sizing.reduced_tokens or self._sizing.largest_pass)]
        if self._pass_tokens:
            return self._text.fullest_pass(self._sizing.reduced_tokens or self._pass_tokens)
        return list(islice(cycle(self._task.longest), self._passes.size))


TRAINER = TorchTrainer
