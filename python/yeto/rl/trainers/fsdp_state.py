# SPDX-License-Identifier: Apache-2.0
"""Whole tensors in and out of a Transformers model that a framework has sharded with FSDP2. The
optimizer's state has the keys of the native backend, so a cut fits any number of ranks."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.distributed.tensor import DTensor, distribute_tensor

from yeto.rl.trainers.fsdp_policy import FsdpPolicy
from yeto.tasks.causal_lm.model import ADAPTER


class FsdpState:
    """All ranks call every method together, between passes."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Call this before the first pass, while the parameters are the sharded ones. It also
        exempts embeddings, norms and biases from weight decay, as --weight-decay promises."""
        self._model, self._optimizer = model, optimizer
        inner = model.model if isinstance(model, FsdpPolicy) else model
        named = {_saved_name(name): p for name, p in inner.named_parameters() if p.requires_grad}
        self._parameters = dict(sorted(named.items()))
        embeddings = {id(m.weight) for m in model.modules() if isinstance(m, torch.nn.Embedding)}
        exempt = {id(p) for p in named.values() if p.dim() < 2} | embeddings
        for group in list(optimizer.param_groups):
            plain = [p for p in group["params"] if id(p) in exempt]
            if plain and group["weight_decay"]:
                group["params"] = [p for p in group["params"] if id(p) not in exempt]
                optimizer.add_param_group({**group, "params": plain, "weight_decay": 0.0})

    def read(self, part: str) -> Iterator[tuple[str, torch.Tensor]]:
        for name, parameter in self._parameters.items():
            yield name, _whole(_part(parameter, part))

    def reshard(self) -> None:
        """Drops the gathered copies that a pass without gradients leaves. They would not follow an
        update, and they hide the parameters from `model.parameters()`."""
        for module in self._model.modules():
            if hasattr(module, "reshard"):
                module.reshard()

    def write(self, part: str, tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
        self.reshard()
        for name, value in tensors:
            _assign(_part(self._parameters[name], part), value)

    def scale_gradients(self, factor: float) -> None:
        for parameter in self._parameters.values():
            if parameter.grad is not None:
                parameter.grad.mul_(factor)

    def drop_gradients(self) -> None:
        """After a step, so that offloading does not copy them."""
        self._optimizer.zero_grad(set_to_none=True)

    def optimizer_state(self, keep: bool) -> dict[str, torch.Tensor]:
        """In host memory. Ranks without `keep` take part, and get nothing."""
        found = {}
        for name, parameter in self._parameters.items():
            for key, value in self._optimizer.state.get(parameter, {}).items():
                whole = _whole(value)
                if keep:
                    found[f"{name}/{key}"] = whole.cpu()
        return found

    def load_optimizer_state(self, state: Mapping[str, torch.Tensor]) -> None:
        fused = any(group.get("fused") for group in self._optimizer.param_groups)
        for key, value in state.items():
            name, _, kind = key.rpartition("/")
            parameter = self._parameters[name]
            if kind == "step":
                own = value.to(parameter.device if fused else "cpu", copy=True)
            else:
                own = torch.zeros_like(parameter)
                _assign(own, value)
            self._optimizer.state[parameter][kind] = own


def _saved_name(name: str) -> str:
    return name.replace(f".{ADAPTER}.", ".").replace("_checkpoint_wrapped_module.", "")


def _part(parameter: torch.nn.Parameter, part: str) -> torch.Tensor:
    if part == "weights":
        return parameter.detach()
    if parameter.grad is None:  # No token reached it.
        parameter.grad = torch.zeros_like(parameter)
    return parameter.grad


def _whole(tensor: Any) -> torch.Tensor:
    if isinstance(tensor, DTensor):  # Its shard may be offloaded.
        return tensor.to(tensor.device_mesh.device_type).full_tensor()
    return tensor


def _assign(target: torch.Tensor, value: torch.Tensor) -> None:
    """Every rank has `value`, and keeps its own part."""
    if isinstance(target, DTensor):
        value = distribute_tensor(value, target.device_mesh, target.placements, src_data_rank=None)
    target.copy_(value)
