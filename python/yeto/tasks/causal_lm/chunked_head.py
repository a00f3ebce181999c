# SPDX-License-Identifier: Apache-2.0
"""What log-probs need of the logits, without ever holding all of them.

The head is applied to a chunk of positions at a time, and again in the backward pass. All chunks
use the same buffers and leave no object behind, so the host's heap does not fragment either.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True)
class ChunkedHead:
    """`layer` is a matrix [vocabulary, width], or else any module. Its outputs become logits by
    `scale`, `softcap` and `temperature`, in this order. A chunk has `size` positions."""

    layer: torch.Tensor | torch.nn.Module
    vocabulary: int
    size: int
    scale: float = 1.0
    softcap: float | None = None
    temperature: float = 1.0
    # Gets the positions and float32 logits of each chunk in the forward pass.
    observe: Callable[[slice, torch.Tensor], None] | None = None

    def __call__(
        self, hidden: torch.Tensor, rows: torch.Tensor, labels: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """For `hidden` [positions, width]: the logits at [rows, labels], and the log-sum-exp of
        each position. Both are float32 and have gradients."""
        layer = self.layer
        weights = [layer] if isinstance(layer, torch.Tensor) else layer.parameters()
        rows, order = rows.sort(stable=True)
        chunks = rows // self.size
        counts = torch.bincount(chunks, minlength=-(-len(hidden) // self.size)).tolist()
        places = (rows - chunks * self.size) * self.vocabulary + labels[order]
        trained = [weight for weight in weights if weight.requires_grad]
        chosen, normalizers = _Chunks.apply(self, places, counts, hidden, *trained)
        return chosen[order.argsort()], normalizers


@dataclass
class _Chunk:
    part: slice
    inputs: torch.Tensor
    outputs: torch.Tensor  # Of the layer.
    logits: torch.Tensor  # float32. The caller may overwrite them.
    tanh: torch.Tensor | None  # Of the soft cap.


def _chunks(head: ChunkedHead, hidden: torch.Tensor, backward: bool) -> Iterator[_Chunk]:
    """Each one is valid until the next."""
    layer, shape = head.layer, (min(head.size, len(hidden)), head.vocabulary)
    wide = narrow = hidden.new_empty(shape, dtype=torch.float32)
    if isinstance(layer, torch.Tensor) and layer.dtype != torch.float32:
        narrow = layer.new_empty(shape)
    capped = None if head.softcap is None else torch.empty_like(wide)
    for begin in range(0, len(hidden), head.size):
        inputs = hidden[(part := slice(begin, begin + head.size))]
        logits, tanh = wide[: len(inputs)], None
        if isinstance(layer, torch.Tensor):
            outputs = logits if narrow is wide else narrow[: len(inputs)]
            torch.mm(inputs, layer.t(), out=outputs)
        else:
            with torch.set_grad_enabled(backward):
                outputs = layer(inputs := inputs.detach().requires_grad_(backward))
        if outputs is not logits:
            logits.copy_(outputs)
        if head.softcap is not None and capped is not None:
            tanh = torch.tanh(logits.mul_(head.scale / head.softcap), out=capped[: len(inputs)])
            torch.mul(tanh, head.softcap / head.temperature, out=logits)
        elif head.scale != head.temperature:
            logits.mul_(head.scale / head.temperature)
        yield _Chunk(part, inputs, outputs, logits, tanh)


class _Chunks(torch.autograd.Function):
    """`places` are those of the targets in the flat logits of their chunks, which have `counts`
    targets each."""

    @staticmethod
    def forward(
        ctx: Any, head: ChunkedHead, places: torch.Tensor, counts: list[int], *tensors: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        hidden, *ctx.trained = tensors
        chosen = hidden.new_empty(len(places), dtype=torch.float32)
        highest, totals = chosen.new_empty(2, len(hidden), 1)
        ctx.head, ctx.counts, ctx.kept = head, counts, []
        targets = zip(places.split(counts), chosen.split(counts), strict=True)
        for chunk, (own, found) in zip(_chunks(head, hidden, False), targets, strict=True):
            logits, part = chunk.logits, chunk.part
            if head.observe is not None:
                head.observe(part, logits)
            torch.index_select(logits.view(-1), 0, own, out=found)
            logits.sub_(torch.amax(logits, 1, keepdim=True, out=highest[part])).exp_()
            torch.sum(logits, 1, keepdim=True, out=totals[part])
            if len(counts) == 1 and isinstance(head.layer, torch.Tensor):
                ctx.kept = [chunk]  # A single chunk need not be computed again.
        ctx.save_for_backward(hidden, places, highest, totals)
        kind = hidden.device.type
        ctx.autocast = kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)
        return chosen, (highest + totals.log())[:, 0]

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        hidden, places, highest, totals = ctx.saved_tensors
        head, kept, ctx.kept = ctx.head, ctx.kept, []
        of_chosen, of_normalizers = (grad * (head.scale / head.temperature) for grad in grads)
        factors = of_normalizers[:, None] / totals
        of_hidden, sums = torch.empty_like(hidden), [torch.zeros_like(one) for one in ctx.trained]
        targets = zip(places.split(ctx.counts), of_chosen.split(ctx.counts), strict=True)
        with torch.autocast(*ctx.autocast, cache_enabled=False):
            for chunk, own in zip(kept or _chunks(head, hidden, True), targets, strict=True):
                step, part, outputs = chunk.logits, chunk.part, chunk.outputs
                if not kept:
                    step.sub_(highest[part]).exp_()
                step.mul_(factors[part]).view(-1).index_add_(0, *own)
                if chunk.tanh is not None:
                    step.mul_(chunk.tanh.square_().neg_().add_(1))
                if isinstance(head.layer, torch.Tensor):
                    torch.mm(outputs.copy_(step), head.layer, out=of_hidden[part])
                    for total in sums:
                        total.addmm_(outputs.t(), chunk.inputs)
                    continue
                of_hidden[part], *more = torch.autograd.grad(
                    outputs, [chunk.inputs, *ctx.trained], step.to(outputs.dtype)
                )
                for total, one in zip(sums, more, strict=True):
                    total.add_(one)
        return None, None, None, of_hidden, *sums
