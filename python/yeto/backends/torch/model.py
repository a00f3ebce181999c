# SPDX-License-Identifier: Apache-2.0
"""A PyTorch model and its trained tensors."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, TypeVar

import numpy as np
import torch

from yeto.backends.torch._activation_offload import ActivationOffload
from yeto.backends.torch._pinned import PinnedStaging, pinned_like
from yeto.backends.torch.mirrors import Mirrors
from yeto.backends.torch.offload import restore
from yeto.backends.torch.shard import Shards
from yeto.learner import lora_init
from yeto.learner.model.inheritance import Inheritance
from yeto.learner.parameters import Parameters, Slice
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.staging import Staging

T = TypeVar("T")
_BUCKET = 1 << 22  # values that are copied together for one broadcast between ranks


@dataclass(frozen=True)
class TrainableModel(Parameters):
    """`model` is the PEFT model, or under --tuning full the model itself.

    `names` are the trained tensors' names as PEFT or the Hub layout saves them, sorted; `tensors`
    are the parameters in that order, float32 and contiguous; `kinds` say what each one is: lora_a,
    lora_b, magnitude, embedding, head or dense. `dtype` is what the model computes in; `compute` is
    the same where parameters are kept in float32 for it by autocast, else None. `packs`: rows may
    share a sequence.

    With `shards` every rank has a share of the model, and all pass data through it together. If
    what is trained is shared out too, `tensors` are this rank's rows, `slices` say which, and
    `parameters` are what the model has in their place.
    """

    model: Any
    names: list[str]
    tensors: list[torch.nn.Parameter]
    kinds: list[str]
    targets: list[str]
    device: torch.device
    dtype: torch.dtype
    compute: torch.dtype | None
    packs: bool
    shards: Shards | None = None
    slices: list[Slice] = field(default_factory=list)
    parameters: list[Any] = field(default_factory=list)
    migrate: Callable[[Mapping[str, Any]], dict[str, Any]] = dict
    stored: bool = False  # `tensors` are not the model's, but laid out as in the base's files.
    inherited: Inheritance | None = None

    def adopt(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        if self.inherited and self.inherited.parent.is_whole:
            values = super().adopt(stored)
            return {name: torch.as_tensor(one).detach().cpu() for name, one in values.items()}
        return self.migrate(stored)

    @property
    def framework(self) -> str:
        return "pt"

    @property
    def sharded(self) -> bool:
        return self.shards is not None

    @property
    def rows(self) -> dict[str, tuple[torch.Tensor, Slice]]:
        """What this rank has of tensors that are shared out, by name; else nothing."""
        return dict(zip(self.names, zip(self.tensors, self.slices, strict=False), strict=False))

    def run(self, call: Callable[[], T]) -> T:
        """What `call` gives, which passes data through the model."""
        self._restore()
        return call() if self.shards is None else self.shards.run(call)

    @property
    def is_on_accelerator(self) -> bool:
        return self.device.type != "cpu"

    def make_staging(self) -> Staging:
        return PinnedStaging(self.device) if self.is_on_accelerator else Staging()

    def host_views(self) -> tuple[list[np.ndarray], Mirrors | None]:
        """On the CPU they are the parameters' own memory, so an applied broadcast needs no copy."""
        if not self.is_on_accelerator:
            return [tensor.detach().numpy() for tensor in self.tensors], None
        host = pinned_like(self.tensors, self.device)
        mirrors = Mirrors(self.tensors, host)
        mirrors.refresh(list(range(len(host))))
        return [tensor.numpy() for tensor in host], mirrors

    def copy_to(self, arrays: Sequence[np.ndarray]) -> None:
        self._restore()
        for tensor, array in zip(self.tensors, arrays, strict=True):
            torch.from_numpy(array).copy_(tensor.detach())

    def assign(self, values: Sequence[Any]) -> None:
        self._restore()
        with torch.no_grad():
            for tensor, value in zip(self.tensors, values, strict=True):
                tensor.copy_(torch.as_tensor(value))

    def swap(self, arrays: Sequence[np.ndarray]) -> None:
        self._restore()
        for tensor, array in zip(self.tensors, arrays, strict=True):
            before = tensor.detach().to("cpu", copy=True)
            tensor.detach().copy_(torch.from_numpy(array))
            array[...] = before.numpy()

    def broadcast(self, indices: Sequence[int], ranks: Ranks) -> None:
        self._restore()
        for bucket in in_buckets([self.tensors[index].detach() for index in indices], _BUCKET):
            flat = torch.cat(bucket)
            ranks.copy_(flat)
            if ranks.rank != 0:
                parts = flat.split([len(piece) for piece in bucket])
                for piece, part in zip(bucket, parts, strict=True):
                    piece.copy_(part)

    def compress(self, values: np.ndarray) -> torch.Tensor:
        wide = torch.from_numpy(values)
        half = wide.bfloat16()
        return half if torch.equal(half.float(), wide) else wide

    def decompress(self, values: torch.Tensor) -> np.ndarray:
        return np.asarray(values.float().cpu())

    @property
    def base(self) -> Any:
        """The transformers model inside."""
        return base_of(self.model)

    def set_checkpointing(self, on: bool) -> None:
        """Whether blocks are computed again in the backward pass, in place of being kept."""
        verb = "enable" if on else "disable"
        old = f"gradient_checkpointing_{verb}"  # Its other name in Transformers.
        switch = getattr(self.base, f"activation_checkpointing_{verb}", None)
        (switch or getattr(self.base, old))(*[{"use_reentrant": False}] * on)

    @cached_property
    def decoder_layers(self) -> list[Any]:
        """The decoder's layers, if each can be recomputed by itself. A vision tower comes first."""
        config = getattr(self.base, "config", None)
        count = config and getattr(config.get_text_config(), "num_hidden_layers", None)
        stacks = [
            list(stack)
            for stack in self.base.modules()
            if isinstance(stack, torch.nn.ModuleList)
            and len(stack) == count
            and all(hasattr(layer, "gradient_checkpointing") for layer in stack)
        ]
        return stacks[-1] if stacks else []

    @property
    def offloadable_layers(self) -> int:
        """So many layers can keep their input in host memory."""
        return len(self.decoder_layers)

    @property
    def input_bytes(self) -> int:
        """Of one token of such an input."""
        embedding = self.base.get_input_embeddings().weight
        return int(embedding.shape[1] * (self.dtype if self.sharded else embedding.dtype).itemsize)

    @cached_property
    def activation_offload(self) -> ActivationOffload:
        """Checkpointing must have been enabled."""
        return ActivationOffload(self.decoder_layers, self.device)

    @cached_property
    def _checkpointed_modules(self) -> list[Any]:
        """Enabling checkpointing is slow, so it is done once. Their flags then switch it."""
        self.set_checkpointing(True)
        self.base.disable_input_require_grads()  # Only reentrant checkpoints need those hooks.
        return [one for one in self.base.modules() if hasattr(one, "gradient_checkpointing")]

    def recompute_layers(self, share: float) -> None:
        """Recomputes this share of the layers, the first ones, and with them a vision tower."""
        for module in self._checkpointed_modules:
            module.gradient_checkpointing = share > 0
        for layer in self.decoder_layers[round(share * len(self.decoder_layers)) :]:
            layer.gradient_checkpointing = False

    def _restore(self) -> None:
        if self.device.type != "cpu":  # A framework's host copy is usable while it is offloaded.
            restore()


def in_buckets(tensors: Sequence[torch.Tensor], limit: int) -> Iterator[list[torch.Tensor]]:
    """Flat views of all values, in groups of at most `limit` values."""
    bucket: list[torch.Tensor] = []
    size = 0
    for piece in (piece for tensor in tensors for piece in tensor.view(-1).split(limit)):
        if size + len(piece) > limit:
            yield bucket
            bucket, size = [], 0
        bucket.append(piece)
        size += len(piece)
    if bucket:
        yield bucket


def set_first_values(named: dict[str, torch.nn.Parameter], seed: int, device: torch.device) -> None:
    """What is trained is float32; LoRA matrices begin with values of the seed and their names."""
    with torch.no_grad():
        for name, parameter in named.items():
            parameter.data = parameter.data.to(device, torch.float32).contiguous()
            if ".lora_" in name and not name.endswith("magnitude_vector"):
                values = lora_init.initial_values(seed, name, tuple(parameter.shape))
                parameter.copy_(torch.from_numpy(values))


def base_of(model: Any) -> Any:
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def disable_dropout(model: Any) -> None:
    """Evaluation mode also stops router noise, but Transformers checkpoints activations only in
    training mode. So the modules that do that stay in it, with their own dropout rates at 0."""
    model.eval()
    for module in model.modules():
        if hasattr(module, "gradient_checkpointing"):
            module.training = True
            for owner in (module, getattr(module, "config", module)):
                for name, value in list(vars(owner).items()):
                    if "drop" in name and isinstance(value, float):
                        setattr(owner, name, 0.0)
