# SPDX-License-Identifier: Apache-2.0
"""The output head with its softmax, a chunk of targets at a time, so that full logits never exist.

A chunk's gradient is made together with its losses. Only log-probs under a trained head, or in
float16, need the weight of each target first, and compute their logits again in the backward pass.
All chunks use the same buffers and leave no object behind, so the host's heap does not fragment.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from yeto.kernels.cross_entropy import cross_entropy_

# Ranking a chunk's logits for top-p takes about this many tensors of their size.
_RANKING_COPIES = 4


@dataclass(frozen=True)
class Sampler:
    """How logits become the distribution that is sampled, in the order of the fields."""

    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0

    @property
    def truncates(self) -> bool:
        return self.top_k != 0 or self.top_p != 1


class Targets(NamedTuple):
    """Each has one entry per target."""

    logprobs: torch.Tensor  # float32, after temperature.
    truncated: torch.Tensor  # The same after top-k and top-p too, without gradients.
    hidden: torch.Tensor  # The head's input.


@dataclass
class Head:
    """`layer` is a matrix [vocabulary, width], or else any module whose outputs may be overwritten.
    They become logits by `scale` and then `softcap`. `chunk_bytes` bounds the logits that exist at
    once. If `ranks` split the vocabulary evenly, `layer` and `vocabulary` are those of `rank`."""

    layer: torch.Tensor | torch.nn.Module
    vocabulary: int
    chunk_bytes: int
    scale: float = 1.0
    softcap: float | None = None
    is_fused: bool = False  # The plan has a kernel for its cross-entropy.
    ranks: int = 1
    rank: int = 0

    def join(self, columns: torch.Tensor) -> torch.Tensor:
        """The columns of all ranks side by side."""
        return columns

    def loss(
        self,
        hidden: torch.Tensor,
        labels: torch.Tensor,
        weights: torch.Tensor | None,
        gradient_scale: float = 1.0,
    ) -> torch.Tensor:
        """The weighted sum of -log p(label) for `hidden` [targets, width], in float32. Its
        gradients are `gradient_scale` times as large as they would be."""
        problem = _Problem(self, labels, Sampler())
        return _Loss.apply(problem, weights, gradient_scale, hidden, *self._trained())

    def targets(
        self, states: torch.Tensor, positions: torch.Tensor, labels: torch.Tensor, sampler: Sampler
    ) -> Targets:
        """`states` are [..., width]. The flat `positions`, which may repeat, predict `labels`."""
        hidden = inputs = states.flatten(0, -2).index_select(0, positions)
        if isinstance(self.layer, torch.Tensor):
            inputs = hidden.to(self.layer.dtype)
        problem = _Problem(self, labels, sampler)
        losses, truncated = _Losses.apply(problem, inputs, *self._trained())
        return Targets(-losses, -truncated, hidden)

    def _trained(self) -> list[torch.Tensor]:
        layer = self.layer
        weights = [layer] if isinstance(layer, torch.Tensor) else layer.parameters()
        return [one for one in weights if one.requires_grad and torch.is_grad_enabled()]


class _Problem(NamedTuple):
    head: Head
    labels: torch.Tensor
    sampler: Sampler

    @property
    def is_fused(self) -> bool:
        return self.head.is_fused and self.sampler == Sampler()


class _Loss(torch.autograd.Function):
    """The head's trained parameters follow the hidden states."""

    @staticmethod
    def forward(
        ctx: Any, problem: _Problem, weights: torch.Tensor | None, scale: float, *inputs: Any
    ) -> torch.Tensor:
        factors = weights
        if scale != 1:
            factors = scale * (torch.ones_like(problem.labels) if weights is None else weights)
        needs_grad = any(one.requires_grad for one in inputs)
        losses, _, gradients = _compute(problem, inputs, needs_grad, factors)
        ctx.save_for_backward(*gradients)
        return losses.sum() if weights is None else losses.dot(weights)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        return None, None, None, *(one.mul_(grads[0].to(one.dtype)) for one in ctx.saved_tensors)


class _Losses(torch.autograd.Function):
    """Each target's -log p(label), and the same after top-k and top-p."""

    @staticmethod
    def forward(ctx: Any, problem: _Problem, *inputs: Any) -> tuple[torch.Tensor, torch.Tensor]:
        hidden, *ctx.trained = inputs
        kind = hidden.device.type
        ctx.autocast = kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)
        # Without the scale of the loss, small probabilities would vanish in float16.
        is_float16 = (ctx.autocast[1] if ctx.autocast[2] else hidden.dtype) == torch.float16
        ctx.problem, ctx.repeats = problem, bool(ctx.trained) or is_float16
        needs_grad = hidden.requires_grad and not ctx.repeats
        losses, truncated, gradients = _compute(problem, inputs, needs_grad, None)
        ctx.save_for_backward(gradients[0] if needs_grad else hidden)
        ctx.mark_non_differentiable(truncated)
        return losses, truncated

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        (saved,) = ctx.saved_tensors
        if not ctx.repeats:
            return None, saved * grads[0].to(saved.dtype)[:, None]
        problem = ctx.problem._replace(sampler=Sampler(ctx.problem.sampler.temperature))
        with torch.autocast(*ctx.autocast, cache_enabled=False):
            return None, *_compute(problem, [saved, *ctx.trained], True, grads[0])[2]


def _compute(
    problem: _Problem,
    inputs: Sequence[torch.Tensor],
    needs_grad: bool,
    weights: torch.Tensor | None,
) -> tuple[torch.Tensor, torch.Tensor, list[torch.Tensor]]:
    """The outputs of `_Losses`. With `needs_grad`, also the gradients of the losses' weighted sum
    to the `inputs`, which are the hidden states and the head's trained parameters."""
    (hidden, *trained), layer = inputs, problem.head.layer
    losses, truncated = (hidden.new_empty(len(hidden), dtype=torch.float32) for _ in range(2))
    gradients = [torch.empty_like(hidden), *map(torch.zeros_like, trained)] if needs_grad else []
    for part, x, outputs, logits in _chunks(problem, hidden, needs_grad):
        own = problem._replace(labels=problem.labels[part])
        factors = None if weights is None else weights[part, None]
        losses[part], truncated[part] = _cross_entropy_(own, logits, needs_grad, factors)
        if not needs_grad:
            continue
        step = logits if logits.dtype == outputs.dtype else outputs.data.copy_(logits)
        if isinstance(layer, torch.Tensor):
            torch.mm(step, layer, out=gradients[0][part])
            for total in gradients[1:]:  # In place, since it may be the largest matrix there is.
                total.addmm_(step.t(), x)
        else:
            gradients[0][part], *more = torch.autograd.grad(outputs, [x, *trained], step)
            for total in reversed(gradients[1:]):
                total.add_(more.pop())
        del outputs, logits, step  # A module allocates the next ones.
    return losses, truncated, gradients


class _Chunk(NamedTuple):
    part: slice
    inputs: torch.Tensor
    outputs: torch.Tensor  # Of the layer.
    logits: torch.Tensor  # Those in float32, unless a kernel takes them as they are.


def _chunks(problem: _Problem, hidden: torch.Tensor, needs_grad: bool) -> Iterator[_Chunk]:
    """Each one is valid until the next."""
    head, layer = problem.head, problem.head.layer
    is_matrix = isinstance(layer, torch.Tensor)
    copies = _RANKING_COPIES * head.ranks if problem.sampler.truncates else 1
    logit_bytes = getattr(layer, "weight", hidden).itemsize if problem.is_fused else 4
    size = max(1, head.chunk_bytes // (logit_bytes * copies * head.vocabulary))
    shape = min(size, len(hidden)), head.vocabulary
    narrow = hidden.new_empty(shape if is_matrix else 0)
    wide = None
    for begin in range(0, len(hidden), size):
        x = hidden[(part := slice(begin, begin + size))].detach()
        if isinstance(layer, torch.Tensor):
            outputs = torch.mm(x, layer.t(), out=narrow[: len(x)])
        else:
            with torch.set_grad_enabled(needs_grad):
                outputs = layer(x.requires_grad_(needs_grad))
        if problem.is_fused or outputs.dtype == torch.float32:
            yield _Chunk(part, x, outputs, outputs.data)
        else:
            wide = hidden.new_empty(shape, dtype=torch.float32) if wide is None else wide
            yield _Chunk(part, x, outputs, wide[: len(x)].copy_(outputs))
        del outputs


def _cross_entropy_(
    problem: _Problem, logits: torch.Tensor, needs_grad: bool, weights: torch.Tensor | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """The outputs of `_Losses` for one chunk. With `needs_grad`, `logits` then hold the gradient to
    the layer's outputs; one exponential is taken for both. `weights` are [targets, 1]."""
    head, labels, sampler = problem
    if problem.is_fused:
        losses = cross_entropy_(logits, labels, head.softcap)
        if needs_grad and weights is not None:
            logits.mul_(weights)
        return losses, losses
    slope, tanh = head.scale / sampler.temperature, None
    if head.softcap is not None:
        tanh = torch.tanh(logits.mul_(head.scale / head.softcap))
        torch.mul(tanh, head.softcap / sampler.temperature, out=logits)
    elif slope != 1:
        logits.mul_(slope)
    kept = _kept(head.join(logits), sampler) if sampler.truncates else None
    owners = labels[:, None] // head.vocabulary
    labels = labels[:, None] - owners * head.vocabulary
    chosen, highest = logits.gather(1, labels), logits.amax(dim=1, keepdim=True)
    totals = logits.sub_(highest).exp_().sum(dim=1, keepdim=True)
    normalizers = totals.log() + highest
    if head.ranks > 1:
        chosen = head.join(chosen).gather(1, owners)
        normalizers = head.join(normalizers).logsumexp(dim=1, keepdim=True)
        totals = (normalizers - highest).exp()
    if needs_grad:
        factors = slope * (torch.ones_like(totals) if weights is None else weights)
        logits.mul_(factors / totals).scatter_add_(1, labels, -factors * (owners == head.rank))
        if tanh is not None:
            logits.mul_(tanh.square_().neg_().add_(1))
    losses, chosen = (normalizers - chosen)[:, 0], chosen[:, 0]
    if kept is None:
        return losses, losses
    # A chosen token counts as kept: the engine sampled it, even if rounding or newer weights put it
    # just outside.
    mass, lowest = kept
    return losses, torch.where(chosen < lowest, mass.logaddexp(chosen), mass) - chosen


def _kept(logits: torch.Tensor, sampler: Sampler) -> tuple[torch.Tensor, torch.Tensor]:
    """For each position, the log-sum-exp and the lowest of the logits that top-k and top-p keep."""
    ranked = logits.topk(min(sampler.top_k or logits.shape[1], logits.shape[1])).values
    shares = ranked.softmax(dim=1)
    dropped = (shares.cumsum(dim=1).sub_(shares) >= sampler.top_p) & (sampler.top_p < 1)
    mass = ranked.masked_fill_(dropped, -torch.inf).logsumexp(dim=1)
    return mass, ranked.masked_fill_(dropped, torch.inf).amin(dim=1)
