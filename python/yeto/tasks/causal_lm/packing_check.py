# SPDX-License-Identifier: Apache-2.0
"""Checks on two short rows that a model computes them right, alone and packed into one sequence.

A leak is found by a gradient, which is exactly zero between separate rows in any precision. Values
depend on rounding and on which experts a token gets, so their comparison only finds wrong kernels.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch

from yeto.backends.torch.shard import reset_after_failed_backward
from yeto.decoder.layout import Layout
from yeto.kernels.check import Comparison, Tolerance, jittered, worst
from yeto.kernels.rows import Ends
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.layers import has_experts

Run = Callable[[Callable[[], torch.Tensor]], torch.Tensor]
Problem = str | Comparison  # What does not fit, or a comparison that has failed.

_FIRST, _SECOND = 23, 17
_MODEL_SLACK = 3  # Other kernels add their own errors in every layer.
_ROUTING_FLOOR = 0.05  # In half precision, rounding gives some tokens other experts.


class PackingCheck:
    """The model must be in evaluation mode, and `run` calls what passes data through it. `dtype` is
    the precision that it computes in."""

    def __init__(self, model: Any, device: torch.device, dtype: torch.dtype, run: Run) -> None:
        self._model, self._decoder = model, decoder_of(model)
        self._run = run
        self._dtype = dtype
        self._autocast = torch.autocast(device.type, dtype, enabled=dtype != model.dtype)
        vocabulary = model.get_input_embeddings().num_embeddings
        generator = torch.Generator().manual_seed(1)
        # The end of the second row stands for padding, which a causal model never looks at.
        self._ids = torch.randint(vocabulary, (2, _FIRST), generator=generator).to(device)

    def shortest_pass(self) -> None:
        with torch.no_grad():
            self._states(self._ids[:1, :2], None, (0, 2))

    def take_reference(self) -> None:
        """The model's present attention is the reference for the two checks."""
        self._expected = self._padded(None)
        with jittered_embeddings(self._model, self._dtype):
            self._jittered = self._padded(None)

    def padded_problem(self) -> Problem | None:
        """What is wrong with rows that lie side by side, or None."""
        return self._difference(self._padded((0, _FIRST)))

    def packed_problem(self) -> Problem | None:
        """What is wrong with rows that share a sequence, or None."""
        ids = self._ids.view(1, -1)[:, : _FIRST + _SECOND]
        positions = torch.cat([torch.arange(_FIRST), torch.arange(_SECOND)])[None].to(ids.device)
        with watched_embeddings(self._model) as embedded:
            states = self._states(ids, positions, (0, _FIRST, _FIRST + _SECOND))
            if not embedded:
                return "the model does not call its embedding layer"
            weights = torch.randn(states.shape, generator=torch.Generator().manual_seed(2))
            weights[:, :_FIRST] = 0
            (gradient,) = torch.autograd.grad(states, embedded[0], weights.to(states))
        if bool(gradient[:, :_FIRST].any()):
            return "packed examples would attend to each other"
        return self._difference(states.detach()[0])

    def _padded(self, ends: Ends | None) -> torch.Tensor:
        with torch.no_grad():
            return self._states(self._ids, None, ends).flatten(0, 1)[: _FIRST + _SECOND]

    def _states(
        self, ids: torch.Tensor, positions: torch.Tensor | None, ends: Ends | None
    ) -> torch.Tensor:
        """Without `ends` only the library's code runs."""

        def forward() -> torch.Tensor:
            rows = Layout.of(ends, ids.device, len(ids)).applied() if ends else nullcontext()
            with self._autocast, rows:
                return self._decoder(input_ids=ids, position_ids=positions, use_cache=False)[0]

        return self._run(forward)

    def _difference(self, states: torch.Tensor) -> Comparison | None:
        three = states, self._expected, self._jittered
        return state_difference(three, _FIRST, model_tolerance(self._model, self._dtype))


def model_tolerance(model: Any, dtype: torch.dtype) -> Tolerance:
    """For values that have passed all layers of a model that computes in `dtype`."""
    if dtype == torch.float32:
        return Tolerance.of(dtype, _MODEL_SLACK)
    floor = _ROUTING_FLOOR if has_experts(model) else Tolerance.of(dtype, _MODEL_SLACK).floor
    return Tolerance(floor, of_median=True)


def state_difference(
    states: Sequence[torch.Tensor], split: int, tolerance: Tolerance
) -> Comparison | None:
    """None if hidden states [tokens, width] pass, both before and after token `split`. `states`
    are those found, those expected, and those expected with `jittered_embeddings`."""
    parts = zip(*(one.tensor_split([split]) for one in states), strict=True)
    found = worst(tolerance.compare("a hidden state", *part) for part in parts)
    return None if found.passed else found


def jittered_embeddings(model: Any, dtype: torch.dtype) -> AbstractContextManager[object]:
    """A pass inside differs from another one by the model's own rounding errors."""
    layer = model.get_input_embeddings()
    return layer.register_forward_hook(lambda _layer, _inputs, out: jittered(out, dtype))


@contextmanager
def watched_embeddings(model: Any) -> Iterator[list[torch.Tensor]]:
    """Collects the embedding layer's outputs, so that a check can take gradients to them."""
    embedded: list[torch.Tensor] = []

    def watch(_module: Any, _inputs: Any, output: torch.Tensor) -> torch.Tensor:
        embedded.append(output.detach().requires_grad_())
        return embedded[-1].clone()  # Some models scale their embeddings in place.

    try:
        with torch.enable_grad(), model.get_input_embeddings().register_forward_hook(watch):
            yield embedded
    except Exception:  # The caller may train on with another kernel.
        reset_after_failed_backward()
        raise
    finally:
        model.zero_grad()  # FSDP gives its parameters gradients even so.


@contextmanager
def evaluating(model: Any) -> Iterator[None]:
    """Evaluation mode, after which each layer has the mode that it had."""
    modes = {layer: layer.training for layer in model.modules()}
    model.eval()
    try:
        yield
    finally:
        for layer, training in modes.items():
            layer.training = training
