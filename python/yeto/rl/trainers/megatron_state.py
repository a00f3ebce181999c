# SPDX-License-Identifier: Apache-2.0
"""Whole tensors in and out of a Megatron-Core model and its distributed optimizer.

Everything has its Hugging Face name and layout, so a cut fits any parallel sizes. The converters of
the frameworks are not used, because they see only bf16 weights, and no gradients or moments.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.utils import unwrap_model
from torch import distributed

from yeto.backends.megatron.pieces import locate, mismatch
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.offload import discard

_MOMENTS = ("exp_avg", "exp_avg_sq")


@dataclass(frozen=True)
class _Piece:
    """Where a parameter of this rank holds a part of a Hugging Face tensor."""

    parameter: Any
    groups: int  # These three are those of its `Place`.
    rows: slice
    part: tuple[slice, ...]
    # Data parallelism gives this rank's optimizer only a range of the flat parameter, or none.
    owned: slice
    master: torch.Tensor | None
    adam: Any

    def within(self, local: torch.Tensor) -> torch.Tensor:
        return local.view(self.groups, -1, *local.shape[1:])[:, self.rows]

    def spread(self, shard: torch.Tensor) -> torch.Tensor:
        """The owned values in the parameter's shape. All others are minus infinity."""
        local = shard.new_full(self.parameter.shape, -math.inf)
        local.view(-1)[self.owned] = shard.detach()
        return local

    def put(self, local: torch.Tensor, whole: torch.Tensor) -> torch.Tensor:
        target = self.within(local)
        target.copy_(whole[self.part].reshape(target.shape))
        return local

    def assign(self, shard: torch.Tensor, whole: torch.Tensor) -> None:
        shard.detach().copy_(self.put(self.spread(shard), whole).view(-1)[self.owned])

    def shard(self, part: str) -> torch.Tensor:
        if part == "gradients":
            return self.parameter.main_grad.view(-1)[self.owned]
        return self.master if part == "weights" else self.adam.state[self.master][part]


class MegatronState:
    """Has the methods of `FsdpState`. All ranks call every method together, between passes."""

    def __init__(
        self, chunks: Sequence[Any], optimizer: Any, host: TrainableModel, weight_decay: float
    ) -> None:
        """`chunks` are this rank's parts of the model, in Megatron's DistributedDataParallel.
        Raises YetoError if their trained tensors are not those of `host`."""
        self._chunks, self._optimizer, self._weight_decay = chunks, optimizer, weight_decay
        self._shapes = {name: t.shape for name, t in zip(host.names, host.tensors, strict=True)}
        self._device = next(chunks[0].parameters()).device
        every = getattr(optimizer, "chained_optimizers", [optimizer])
        self._parts = [one for one in every if not one.is_stub_optimizer]
        self._pieces: dict[str, list[_Piece]] = defaultdict(list)
        for model in map(unwrap_model, chunks):
            for name, parameter in model.named_parameters():
                if parameter.requires_grad:
                    self._add(model, name, parameter)
        held: list[Any] = [None] * distributed.get_world_size()
        distributed.all_gather_object(held, list(self._pieces))
        if missing := self._shapes.keys() - {name for names in held for name in names}:
            raise mismatch(f"does not train {min(missing)}")

    def read(self, part: str) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields nothing but on rank 0. Weights are the optimizer's float32 ones."""
        for name, shape in self._shapes.items():
            whole = torch.full(shape, -math.inf, device=self._device)
            for piece in self._owned(name):
                found = piece.within(piece.spread(piece.shard(part)))
                whole[piece.part] = found.reshape(whole[piece.part].shape)
            # Ranks that hold the same value agree on it, so the maximum joins all parts exactly.
            distributed.reduce(whole, 0, distributed.ReduceOp.MAX)
            if distributed.get_rank() == 0:
                yield name, whole

    def write(self, part: str, tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
        for name, whole in tensors:
            for piece in self._pieces[name] if part == "weights" else ():
                piece.put(piece.parameter.data, whole)
            for piece in self._owned(name):
                piece.assign(piece.shard(part), whole)

    def scale_gradients(self, factor: float) -> None:
        for chunk in self._chunks:
            chunk.scale_gradients(factor)

    def drop_gradients(self) -> None:
        """Also Megatron's scratch buffer. Each data-parallel rank has whole float32 gradients."""
        for chunk in self._chunks:
            discard(one.grad_data for one in (*chunk.buffers, *chunk.expert_parallel_buffers))
        parallel_state.get_global_memory_buffer().buffer.clear()

    def grad_norm(self) -> float:
        """Megatron applies a step in bf16 even if this is not finite."""
        self._optimizer.prepare_grads()
        return float(self._optimizer.get_grad_norm())

    def begin_step(self, lr: float) -> None:
        """Sets the rate, and applies AdamW's weight decay: Megatron would decay embeddings too."""
        for group in (group for one in self._parts for group in one.optimizer.param_groups):
            group.update(lr=lr, weight_decay=0.0)
        decayed = {
            id(piece.master): piece.shard("weights")
            for name, shape in self._shapes.items()
            if self._weight_decay and len(shape) > 1 and "embed_tokens" not in name
            for piece in self._owned(name)
        }
        for master in decayed.values():
            master.detach().mul_(1 - lr * self._weight_decay)

    def optimizer_state(self, keep: bool) -> dict[str, torch.Tensor]:
        """In host memory. Only rank 0 gets it, if it has `keep`."""
        # PyTorch's Adam counts steps for each parameter, and Transformer Engine's for each group.
        adams = [one.optimizer for one in self._parts]
        counts = [one for adam in adams for one in (*adam.state.values(), *adam.param_groups)]
        step = torch.tensor(max((float(one.get("step", 0)) for one in counts), default=0.0))
        distributed.all_reduce(step := step.to(self._device), distributed.ReduceOp.MAX)
        found: dict[str, torch.Tensor] = {}
        for kind in _MOMENTS if step else ():
            for name, whole in self.read(kind):
                found |= {f"{name}/{kind}": whole.cpu(), f"{name}/step": step.to("cpu", copy=True)}
        return found if keep else {}

    def load_optimizer_state(self, state: Mapping[str, torch.Tensor]) -> None:
        for name in self._shapes:
            for piece in self._owned(name):
                own, step = piece.adam.state[piece.master], state[f"{name}/step"]
                for kind in _MOMENTS:
                    shard = own.setdefault(kind, torch.zeros_like(piece.master))
                    piece.assign(shard, state[f"{name}/{kind}"])
                if isinstance(piece.adam, torch.optim.Adam | torch.optim.AdamW):
                    own["step"] = step.clone()
                else:
                    for group in piece.adam.param_groups:
                        group["step"] = int(step)

    def _owned(self, name: str) -> list[_Piece]:
        return [piece for piece in self._pieces[name] if piece.master is not None]

    def _add(self, model: Any, own_name: str, parameter: Any) -> None:
        for name, groups, rows, part in locate(model, own_name, parameter, self._shapes):
            self._pieces[name].append(_Piece(parameter, groups, rows, part, *self._find(parameter)))

    def _find(self, parameter: Any) -> tuple[slice, torch.Tensor | None, Any]:
        """The last three fields of a `_Piece`."""
        for one in self._parts:
            if parameter in one.model_param_group_index_map:
                owned = one._get_model_param_range_map(parameter)["param"]
                # For a float32 parameter, the optimizer has a view and sets no `main_param`.
                views = zip(sum(one.model_fp32_groups, []), sum(one.shard_fp32_groups, []))  # noqa: B905
                view = next((shard for whole, shard in views if whole is parameter), None)
                master = parameter.main_param if view is None else view
                return slice(owned.start, owned.end), master, one.optimizer
        return slice(0), None, None
