# SPDX-License-Identifier: Apache-2.0
"""A model whose ranks have a share each (FSDP2): every parameter is cut into rows.

A block's parameters are gathered while it computes; those around the blocks (embedding, last norm,
head) for a whole pass, its loss included. Of a frozen base only the weights are shared out and each
rank holds all adapters; a model that is trained is shared out with its gradients and moments.
"""

import math
import os
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch

from yeto.backends.torch import fsdp_compat
from yeto.errors import YetoError
from yeto.learner.parameters import Slice
from yeto.learner.process.full_disk import waiting_for_space
from yeto.learner.ranks import Ranks

_SUMMED_TOGETHER = 1 << 22  # Summing takes 8 bytes of temporary memory for each byte.
_roots: WeakSet[Any] = WeakSet()  # Those that have made a pass.


class _Pass(torch.nn.Module):
    """The outermost module: a forward pass is whatever it is called with."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model = model

    def forward(self, call: Callable[[], Any]) -> Any:
        return call()


class Shards:
    """The parameters of `model` but for `whole`, over all ranks of the process group.

    `compute`: the type that float32 parameters compute in; None: each computes in its own.
    Blocks among the `optional` modules are gathered for the whole pass, so each rank may run them
    as often as it needs, or not at all.
    """

    def __init__(
        self,
        model: Any,
        device: torch.device,
        whole: Iterable[torch.nn.Parameter],
        compute: torch.dtype | None,
        optional: Container[Any] = (),
    ) -> None:
        from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard

        mesh = rank_mesh(device)
        half = compute if compute != torch.float32 else None
        policy = MixedPrecisionPolicy(
            param_dtype=half, reduce_dtype=torch.float32 if half else None
        )
        ignored = set(whole)
        self._root: Any = _Pass(model)
        self._blocks = [block for block in blocks(model) if block not in optional]
        for module in (*self._blocks, self._root):
            fully_shard(module, mesh=mesh, mp_policy=policy, ignored_params=ignored)
        for module in self._root.modules():
            if isinstance(module, FSDPModule):
                module.set_gradient_divide_factor(1.0)  # sums, not means
                module.set_force_sum_reduction_for_comms(True)
        fsdp_compat.reduce_unused_parameters(self._root)

    def run[T](self, call: Callable[[], T]) -> T:
        """What `call` gives, which passes data through the model. All ranks call it together."""
        return run_sharded(self._root, call)

    @torch.no_grad()
    def check_gather(self) -> None:
        """Raises YetoError (E_SETUP) unless gathering a block keeps the bytes of its shards.
        All ranks call this together, once the weights are loaded."""
        # The last one, because a mixture of experts may begin with dense blocks.
        for block in self._blocks[-1:]:
            if changed := self.run(partial(_changed_by_gather, block)):
                raise YetoError(
                    "E_SETUP",
                    f"FSDP changes the weights when it gathers them from the ranks: {changed[0]}",
                    f"PyTorch {torch.__version__}",
                    "use another machine or release of PyTorch, or --shard ddp",
                )


def _changed_by_gather(block: Any) -> list[str]:
    """The parameters whose checksum, once gathered, is not the sum of those of their shards."""
    shards = {name: one for name, one in block.named_parameters() if hasattr(one, "to_local")}
    block.unshard()
    gathered = {name: block.get_parameter(name) for name in shards}
    found = [_byte_sum(one) for one in gathered.values()]
    own = [_byte_sum(one.to_local().to(gathered[name].dtype)) for name, one in shards.items()]
    block.reshard()
    expected = torch.tensor(own)
    torch.distributed.all_reduce(expected)
    return [name for name, a, b in zip(shards, expected.tolist(), found, strict=True) if a != b]


def _byte_sum(tensor: torch.Tensor) -> int:
    parts = tensor.detach().flatten().view(torch.uint8).split(_SUMMED_TOGETHER)
    return int(sum(part.sum() for part in parts))


def run_sharded[T](root: Any, call: Callable[[], T]) -> T:
    """As `Shards.run`, for an FSDP root whose forward pass calls its argument."""
    _roots.add(root)
    try:
        result = root(call)
    except Exception:
        fsdp_compat.reset_after_error(root)
        raise
    if not (isinstance(result, torch.Tensor) and result.requires_grad):
        # No backward pass will let go of them, and the next pass may find other values.
        root.reshard()
    return result


def reset_after_failed_backward() -> None:
    """Without this, FSDP silently leaves out gradients in all later passes."""
    for root in _roots:
        fsdp_compat.reset_after_error(root)


def rank_mesh(device: torch.device) -> Any:
    """The one-dimensional device mesh of all ranks."""
    from torch import distributed
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh(device.type, (distributed.get_world_size(),))


def blocks(model: Any) -> list[Any]:
    """The layers that the library keeps on one device, outermost ones only."""
    inner = model.get_base_model() if hasattr(model, "get_base_model") else model
    kinds = set(inner._no_split_modules or ())
    found: dict[str, Any] = {}
    for name, module in inner.named_modules():
        if type(module).__name__ in kinds and not any(name.startswith(f"{n}.") for n in found):
            found[name] = module
    return list(found.values())


def own_rows(parameter: Any) -> tuple[torch.nn.Parameter, Slice]:
    """This rank's rows of a shared-out parameter, in the parameter's own memory, and which they
    are."""
    with torch.no_grad():
        rows = torch.nn.Parameter(parameter.to_local())
    share = -(-parameter.shape[0] // parameter.device_mesh.size())
    first = min(parameter.device_mesh.get_local_rank() * share, parameter.shape[0])
    return rows, Slice(tuple(parameter.shape), first, rows.shape[0])


def gather_rows(
    rows: Mapping[str, tuple[torch.Tensor, Slice]], ranks: Ranks, folder: Path, dtype: torch.dtype
) -> dict[str, torch.Tensor]:
    """The whole tensors on rank 0, and nothing on the others. Their memory is that of files without
    a name in `folder`, which the machine need not hold at once."""
    whole: dict[str, torch.Tensor] = {}
    for name, (own, piece) in rows.items():
        counts = ranks.gather(piece.rows)
        part = own.detach().to("cpu", dtype).contiguous()
        if ranks.rank != 0:
            ranks.send(part, 0)
            continue
        out = _scratch(folder / f"gather-{len(whole)}", piece.shape, dtype)
        for rank, target in enumerate(out.split(counts)):
            if rank == 0:
                target.copy_(part)
            else:
                ranks.receive_(target, rank)
        whole[name] = out
    return whole


def _reserve(path: Path, size: int) -> None:
    """On a full disk, a write to a mapped file without reserved space kills the process."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if size and hasattr(os, "posix_fallocate"):
        with path.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, size)


def _scratch(path: Path, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    waiting_for_space(lambda: _reserve(path, math.prod(shape) * dtype.itemsize))
    flat = torch.from_file(str(path), shared=True, size=math.prod(shape), dtype=dtype)
    path.unlink()
    return flat.view(shape)
