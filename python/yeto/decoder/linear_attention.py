# SPDX-License-Identifier: Apache-2.0
"""Keeps packed rows apart in gated delta rule, Mamba-2 and short convolution layers.

Transformers computes these layers through functions of each modeling module, and its reference
code for them knows no rows. `install` wraps those functions. A call with the keyword `LAYOUT` goes
to the GPU kernel that its `PLAN` has, or else to the reference code row by row. Other calls, such
as those of generation, get the reference code. The layout travels as a keyword, so that it is still
there when activation checkpointing repeats a layer.
"""

import inspect
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import torch

from yeto.backends.torch._context_parallel import TokenSplit
from yeto.backends.torch.triangular import SolveByProducts
from yeto.decoder.layout import Layout
from yeto.decoder.shared_prefixes import SharedPrefixes
from yeto.errors import install_hint
from yeto.kernels.operation import Operation, Sample, compute_dtype
from yeto.kernels.plan import NOT_INSTALLED, PLAIN, KernelPlan, Verdict, plan_of
from yeto.kernels.recurrent import Convolution, DeltaRule, MambaScan, Recurrent
from yeto.kernels.rows import Ends
from yeto.learner.log import log

LAYOUT = "yeto_layout"
PLAN = "yeto_plan"  # The model's `KernelPlan`.
GROUP_VALUES = 1 << 27  # The most in one call of the delta rule: 32,768 tokens of Qwen3.5-9B.
# The gradient of a decay or a step size is a small difference of sums over many tokens.
_DECAY_SLACK = 4


@dataclass(frozen=True)
class _Wrapped:
    library: Callable[..., Any]
    by_rows: Callable[..., Any]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        layout = kwargs.pop(LAYOUT, None)
        if layout is None:
            packed = kwargs.get("cu_seqlens") is not None or kwargs.get("seq_idx") is not None
            return (self.library if packed else self.reference)(*args, **kwargs)
        if self.by_rows is _not_fused:
            return None
        if layout.split:
            return self._on_own_heads(
                layout.split, args, kwargs | {LAYOUT: replace(layout, split=None)}
            )
        if layout.shared:
            return self._on_whole_rows(layout.shared, layout.ends, args, kwargs)
        return self.by_rows(self, layout.ends, *args, **kwargs)

    def _on_own_heads(self, split: TokenSplit, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Each head, and each channel of a convolution, is computed by itself."""
        order = (1, 0) if self.by_rows is convolution else (0, 1)  # Of tokens and heads.
        heads = max(one.shape[1 + order[1]] for one in args if _is_of_tokens(one))

        def own(value: Any) -> Any:
            if _is_of_tokens(value):
                by_heads = split.by_heads(value[0].movedim(order, (0, 1)), heads)
                return by_heads.movedim((0, 1), order)[None]
            is_parameter = isinstance(value, torch.Tensor) and value.is_floating_point()
            return split.of_own_heads(value) if is_parameter else value

        out = self(*map(own, args), **{name: own(value) for name, value in kwargs.items()})
        states = (out[0] if isinstance(out, tuple) else out)[0].movedim(order, (0, 1))
        states = split.by_tokens(states, heads).movedim((0, 1), order)[None]
        return (states, None) if isinstance(out, tuple) else states

    def _on_whole_rows(
        self, shared: SharedPrefixes, ends: Ends, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> Any:
        dim = 2 if self.by_rows is convolution else 1

        def spread(value: Any) -> Any:
            return shared.spread(value, dim) if _is_of_tokens(value) else value

        named = {name: spread(value) for name, value in kwargs.items()}
        out = self.by_rows(self, ends, *map(spread, args), **named)
        return (shared.select(out[0]), None) if isinstance(out, tuple) else shared.select(out, dim)

    @cached_property
    def reference(self) -> Callable[..., Any]:
        """The PyTorch code under the library's decorators, which would prefer installed kernels."""
        function = self.library
        if isinstance(function, torch.nn.Module):  # The package `kernels` has wrapped it too.
            function = inspect.getclosurevars(function.forward).nonlocals.get("func", function)
        function = inspect.unwrap(function)
        return partial(_solved_for_device, function) if self.by_rows is delta_rule else function


def _solved_for_device(
    rule: Callable[..., Any], query: torch.Tensor, *args: Any, **kwargs: Any
) -> Any:
    with SolveByProducts() if query.device.type == "npu" else nullcontext():
        return rule(query, *args, **kwargs)


def _is_of_tokens(value: Any) -> bool:
    """Parameters have at most two dimensions, and what belongs to tokens has more."""
    return isinstance(value, torch.Tensor) and value.dim() > 2


def install(model: Any) -> bool:
    """Wraps the functions that the model's layers call, and returns whether there are any."""
    found = False
    for home in {type(layer).__module__ for layer in model.modules()}:
        names = vars(sys.modules[home]) if home.startswith("transformers.models.") else {}
        for name in names.keys() & _BY_ROWS.keys():
            found = True
            if not isinstance(names[name], _Wrapped):
                names[name] = _Wrapped(names[name], _BY_ROWS[name])
    return found


def keywords(layer: Any, layout: Layout) -> dict[str, Any]:
    """For the wrapped functions that this layer, or one inside it, calls."""
    return {LAYOUT: layout, PLAN: plan_of(layer)}


def convolve(mixer: Any, layout: Layout, states: torch.Tensor) -> torch.Tensor:
    """The short convolution of a Gated DeltaNet layer, on [batch, channels, length]."""
    function = sys.modules[type(mixer).__module__].causal_conv1d_fn
    weight, bias = mixer.conv1d.weight.squeeze(1), mixer.conv1d.bias
    return function(states, weight, bias, activation=mixer.activation, **keywords(mixer, layout))


def scan(mixer: Any, layout: Layout, *heads: torch.Tensor, **gates: torch.Tensor) -> torch.Tensor:
    """Its `delta_rule`."""
    function = sys.modules[type(mixer).__module__].torch_chunk_gated_delta_rule
    return function(*heads, **gates, use_qk_l2norm_in_kernel=True, **keywords(mixer, layout))[0]


def warn_if_slow(kernels: KernelPlan, device: torch.device) -> None:
    """Says what would give these layers a kernel. float32 has none, and is meant to be exact."""
    for choice in kernels.choices if device.type == "cuda" else ():
        operation, trial = choice.operation, choice.trials[-1]
        if choice.taken or not isinstance(operation, Recurrent) or operation.dtype == torch.float32:
            continue
        reason = trial.reason
        if trial.verdict is Verdict.REJECTED:
            reason = "it has failed its check"
        elif reason == NOT_INSTALLED:
            reason += f"; to install it: {install_hint('linear-attention')}"
        log.warning(f"{operation.name} is much slower without flash-linear-attention: {reason}")


def _planned(operation: Operation, ends: Ends, more: dict[str, Any]) -> Callable[..., torch.Tensor]:
    """It takes the operation's tensors. `more` are the call's other keywords."""
    kernel = more.get(PLAN, PLAIN).kernel(operation) or type(operation).reference
    return partial(kernel, operation, ends)


def delta_rule(
    wrapped: _Wrapped,
    ends: Ends,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    *,
    g: torch.Tensor,
    beta: torch.Tensor,
    use_qk_l2norm_in_kernel: bool = False,
    **more: Any,
) -> tuple[torch.Tensor, None]:
    """All tensors are [batch, length, heads, ...]. `g` is the logarithm of the decay."""
    samples = [Sample.like("the queries", query, 1), Sample.like("the keys", key, 1)]
    samples += [Sample.like("the values", value, 1)]
    samples += [Sample.like("the decay", g, 1, -0.2, 0.0, _DECAY_SLACK)]
    samples += [Sample.like("beta", beta, 1, 0.0, 1.0, _DECAY_SLACK)]
    rule = DeltaRule(compute_dtype(value), samples, wrapped.reference, use_qk_l2norm_in_kernel)
    return _in_head_groups(_planned(rule, ends, more), query, key, value, g, beta), None


def _in_head_groups(compute: Callable[..., torch.Tensor], *tensors: torch.Tensor) -> torch.Tensor:
    """The backward pass of the delta rule takes a dozen times the memory of its values, so a long
    row computes a few heads at a time. Several value heads may share a key head."""
    key_heads = tensors[1].shape[2]
    together = max(1, key_heads * GROUP_VALUES // tensors[2].numel())
    if together >= key_heads:
        return compute(*tensors)
    parts = (one.split(together * one.shape[2] // key_heads, dim=2) for one in tensors)
    return torch.cat([compute(*group) for group in zip(*parts, strict=True)], dim=2)


def convolution(
    wrapped: _Wrapped,
    ends: Ends,
    states: torch.Tensor,
    weight: torch.Tensor,
    bias: torch.Tensor | None = None,
    activation: str | None = None,
    dilation: int = 1,
    **more: Any,
) -> torch.Tensor:
    """`states` are [batch, channels, length], and `weight` is [channels, taps]."""
    parameters = {"the weight": weight} | ({} if bias is None else {"the bias": bias})
    samples = [Sample.like("the input", states, 2)]
    samples += [Sample.like(name, tensor, None) for name, tensor in parameters.items()]
    settings = weight.shape[-1], activation, dilation
    operation = Convolution(compute_dtype(states), samples, wrapped.reference, *settings)
    return _planned(operation, ends, more)(states, *parameters.values())


def _mamba_scan(
    wrapped: _Wrapped,
    ends: Ends,
    *inputs: torch.Tensor,
    chunk_size: int,
    D: torch.Tensor,
    dt_bias: torch.Tensor,
    dt_softplus: bool = False,
    dt_limit: tuple[float, float] = (0.0, float("inf")),
    **more: Any,
) -> torch.Tensor:
    """`inputs` are x, dt, A, B and C of Mamba-2 (Dao and Gu, 2024). A, D and `dt_bias` are
    [heads], and the others are [batch, length, ...]."""
    x, dt, a, b, c = inputs
    samples = [Sample.like("x", x, 1), Sample.like("dt", dt, 1, 0.0, 1.0, _DECAY_SLACK)]
    samples += [Sample.like("A", a, None, -0.2, -0.05, _DECAY_SLACK)]
    samples += [Sample.like("B", b, 1), Sample.like("C", c, 1), Sample.like("D", D, None)]
    samples += [Sample.like("the bias of dt", dt_bias, None, 0.0, 1.0, _DECAY_SLACK)]
    settings = chunk_size, dt_softplus, (dt_limit[0], dt_limit[1])
    scan = MambaScan(compute_dtype(x), samples, wrapped.reference, wrapped.library, *settings)
    return _planned(scan, ends, more)(*inputs, D, dt_bias)


def _not_fused(*_args: Any, **_kwargs: Any) -> None:
    """Makes a Mamba-2 layer take its steps one by one. The fused kernel runs only in training
    mode, where no check sees it, and it would bypass an adapter on the output projection."""


_BY_ROWS: dict[str, Callable[..., Any]] = {
    "torch_chunk_gated_delta_rule": delta_rule,
    "causal_conv1d_fn": convolution,
    "mamba2_chunk_scan": _mamba_scan,
    "mamba2_split_conv1d_scan_combined": _not_fused,
}
