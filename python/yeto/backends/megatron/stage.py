# SPDX-License-Identifier: Apache-2.0
"""One rank's part of the model: its weights, its passes through the pipeline, and its head."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from itertools import pairwise
from typing import Any, Protocol

import torch
from megatron.core import parallel_state, tensor_parallel
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.pipeline_parallel import get_forward_backward_func
from torch.nn import functional

from yeto.backends.megatron.checkpoint import HEAD, Checkpoint
from yeto.backends.megatron.head import head_weight
from yeto.backends.megatron.layout import USE_TORCH
from yeto.backends.megatron.masters import MasterWeights
from yeto.backends.megatron.model import build_model, is_tied, meta_model
from yeto.backends.megatron.pieces import load_pieces, pieces_of
from yeto.backends.torch.cuda import OutOfMemoryErrors
from yeto.backends.torch.devices import choose_device, device_kind
from yeto.backends.torch.distributed import start_alone
from yeto.errors import YetoError, first_line
from yeto.learner.base import BaseFolder
from yeto.learner.heartbeat import report_progress
from yeto.learner.options import Options
from yeto.learner.process.crash import OutOfMemory
from yeto.learner.process.hang_watch import collective_work
from yeto.learner.process.memory_level import HIGHEST, memory_level
from yeto.learner.ranks import Ranks


class Rows(Protocol):
    """Packed rows: `ids` is [1, tokens], and row k is [cu_seqlens[k], cu_seqlens[k + 1])."""

    @property
    def ids(self) -> torch.Tensor: ...

    @property
    def cu_seqlens(self) -> Any: ...


# Gets the number of a micro-batch and its last hidden states [tokens, width], on the last stage.
# In training it returns the scalar to differentiate.
Finish = Callable[[int, torch.Tensor], torch.Tensor | None]


def computes_on(device: torch.device) -> bool:
    try:  # Megatron-Core creates its tensors in this way.
        return bool(torch.empty(0, device=torch.cuda.current_device()).device.type == device.type)
    except (AssertionError, RuntimeError):
        return False


def join_groups(options: Options, ranks: Ranks) -> None:
    """Sets up Megatron's process groups, which are global. Raises YetoError (E_CONFLICT) if it
    cannot compute on --device."""
    device, _ = choose_device(options)
    if not computes_on(device):
        what = f"--island-backend megatron needs NVIDIA GPUs, but this island uses {device.type}"
        raise YetoError("E_CONFLICT", what, device_kind(device.type).build(), USE_TORCH)
    if ranks.size == 1:
        start_alone(device.type)
    parallel_state.destroy_model_parallel()
    with collective_work():
        parallel_state.initialize_model_parallel(
            tensor_model_parallel_size=options.tensor_parallel,
            pipeline_model_parallel_size=options.pipeline_parallel,
            expert_model_parallel_size=options.expert_parallel,
            expert_tensor_parallel_size=1,
            create_gloo_process_groups=False,
            distributed_timeout_minutes=1440,  # Loading may take long. `HangWatch` finds a hang.
        )
    tensor_parallel.model_parallel_cuda_manual_seed(0)


class DataRanks(Ranks):
    """This rank's place among those that get different data. It has no communication."""

    def __init__(self) -> None:
        self.rank = parallel_state.get_data_parallel_rank()
        self.size = parallel_state.get_data_parallel_world_size()


class Stage:
    """All ranks call the same methods, after `join_groups`. `empty` is the Transformers model on
    the meta device. `masters` is None if the weights are frozen."""

    def __init__(self, options: Options, base: BaseFolder, attention: type) -> None:
        self.empty = meta_model(base)
        hub = self.empty.config
        self.checkpoint = Checkpoint(base, hub.tie_word_embeddings)
        self.checkpoint.check(self.empty.state_dict())
        self.device, self.dtype = choose_device(options)
        self.model = build_model(options, self.empty, attention)
        self.shapes = dict(self.checkpoint.shapes)
        if is_tied(options, hub):
            del self.shapes[HEAD]
        self.masters: MasterWeights | None = None
        self.data_ranks = DataRanks()
        self.is_last = parallel_state.is_pipeline_last_stage()
        # Tensor-parallel ranks all get the same loss, so one of them reports it.
        self.reports = self.is_last and parallel_state.get_tensor_model_parallel_rank() == 0
        self._pieces = list(pieces_of(self.model, self.shapes))
        self.chunk_bytes = options.loss_chunk or device_kind(self.device.type).loss_chunk_bytes

    def load_frozen(self) -> None:
        load_pieces(self._pieces, self.checkpoint)
        self.model.requires_grad_(False)

    def load_trained(self, shapes: Mapping[str, tuple[int, ...]], ranks: Ranks) -> MasterWeights:
        """`shapes` are those of the trained tensors. `publish` completes the model."""
        self.masters = MasterWeights(shapes, self._pieces, self.checkpoint, ranks)
        load_pieces(self._pieces, self.checkpoint, skip=self.masters.stored_names)
        return self.masters

    def publish(self) -> None:
        """Call it before passes if the trained tensors may have changed."""
        if self.masters is not None:
            self.masters.publish()

    def run(self, batches: Sequence[Rows], finish: Finish, train: bool) -> None:
        """Forward passes, and with `train` backward passes. All ranks give equally many batches,
        and those with the same data rank the same ones."""
        # Recomputed layers save only their inputs.
        offloads = memory_level() >= HIGHEST and self.model.config.recompute_granularity

        def forward(numbers: Iterator[int], model: Any) -> tuple[torch.Tensor, Any]:
            number = next(numbers)
            report_progress()

            def end(hidden: torch.Tensor) -> tuple[torch.Tensor, int, None]:
                loss = finish(number, hidden.squeeze(0))
                return hidden.new_zeros(()) if loss is None else loss, 0, None

            ids, packed = self._inputs(batches[number])
            with torch.autograd.graph.save_on_cpu() if offloads else nullcontext():
                return model(ids, None, None, packed_seq_params=packed), end

        if self.model.training != train:
            self.model.train(train)
        if train:  # Snapshots have the host's generator, but not Megatron's own ones.
            tensor_parallel.model_parallel_cuda_manual_seed(int(torch.randint(1 << 62, ())))
        try:
            with OutOfMemoryErrors(), torch.set_grad_enabled(train):
                get_forward_backward_func()(
                    forward_step_func=forward,
                    data_iterator=iter(range(len(batches))),
                    model=self.model,
                    num_microbatches=len(batches),
                    seq_length=0,  # The stages tell each other the lengths.
                    micro_batch_size=1,
                    forward_only=not train,
                )
        except torch.OutOfMemoryError as error:
            hint = "lower --seq-len or --micro-batch-size, or split the model over more GPUs"
            what = "out of memory, and Megatron-Core cannot retry the step"
            raise OutOfMemory(what, first_line(error), hint) from error

    def logits(self, hidden: torch.Tensor) -> torch.Tensor:
        """Over the whole vocabulary, on the last stage."""
        own = functional.linear(hidden, head_weight(self.model))
        return tensor_parallel.gather_from_tensor_model_parallel_region(own)

    def cross_entropy(
        self, hidden: torch.Tensor, labels: torch.Tensor, weights: torch.Tensor, scale: float
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """The weighted losses of `hidden` [targets, width], and a scalar with `scale` times the
        gradient of their sum. Each chunk of logits is differentiated before the next is made."""
        head, train = head_weight(self.model), torch.is_grad_enabled()
        losses = hidden.new_zeros(len(hidden), dtype=torch.float32)
        gradient = torch.zeros_like(hidden)
        size = max(1, self.chunk_bytes // (4 * len(head)))
        for part in (slice(begin, begin + size) for begin in range(0, len(hidden), size)):
            inputs = hidden[part].detach().requires_grad_(train)
            logits = functional.linear(inputs, head).float()
            loss = tensor_parallel.vocab_parallel_cross_entropy(logits, labels[part])
            losses[part] = loss.detach() * weights[part]
            if train:
                (scale * loss.dot(weights[part])).backward()
                gradient[part] = inputs.grad
        return losses, (hidden * gradient).sum()

    def _inputs(self, batch: Rows) -> tuple[torch.Tensor, Any]:
        """Sequence parallelism splits the tokens evenly, so a short row of padding may follow."""
        config, ends = self.model.config, tuple(batch.cu_seqlens)
        if padding := -ends[-1] % config.tensor_model_parallel_size:
            ends = (*ends, ends[-1] + padding)
        longest = max(end - begin for begin, end in pairwise(ends))
        starts = torch.tensor(ends, dtype=torch.int32)  # Only the host reads them.
        packed = PackedSeqParams("thd", starts, starts, max_seqlen_q=longest, max_seqlen_kv=longest)
        return functional.pad(batch.ids, (0, padding)).to(self.device), packed


def whole_sequence(hidden: torch.Tensor) -> torch.Tensor:
    """[tokens, width] from each tensor-parallel rank's [tokens, 1, width]."""
    return tensor_parallel.gather_from_sequence_parallel_region(hidden)[:, 0]
