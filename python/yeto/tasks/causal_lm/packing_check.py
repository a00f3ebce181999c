# SPDX-License-Identifier: Apache-2.0
"""Checks on two short rows that a model computes them right, alone and packed into one sequence.

A leak is found by a gradient, which is exactly zero between separate rows in any precision. Values
depend on rounding and on which experts a token gets, so their comparison only finds wrong kernels.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch

from yeto.backends.torch.shard import reset_after_failed_backward
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.rows import Ends, rows

Run = Callable[[Callable[[], torch.Tensor]], torch.Tensor]

_FIRST, _SECOND = 23, 17
# Limits for the relative error of a token's hidden state: of the worst token in float32, and of
# each row's median token in half precision. SmolLM2-135M has 3e-6 and 0.02; deep models have more.
_EXACT, _HALF = 1e-4, 0.2


class PackingCheck:
    """The model's present attention is the reference. The model must be in evaluation mode, and
    `run` calls what passes data through it. `dtype` is the precision that it computes in."""

    def __init__(self, model: Any, device: torch.device, dtype: torch.dtype, run: Run) -> None:
        self._model, self._decoder = model, decoder_of(model)
        self._run = run
        self._exact = dtype == torch.float32
        self._autocast = torch.autocast(device.type, dtype, enabled=dtype != model.dtype)
        vocabulary = model.get_input_embeddings().num_embeddings
        generator = torch.Generator().manual_seed(1)
        # The end of the second row stands for padding, which a causal model never looks at.
        self._ids = torch.randint(vocabulary, (2, _FIRST), generator=generator).to(device)
        self._expected = self._padded(None)

    def padded_problem(self) -> str | None:
        """What is wrong with rows that lie side by side, or None."""
        return self._difference(self._padded((0, _FIRST)))

    def packed_problem(self) -> str | None:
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
            with self._autocast, rows(ends, ids.shape[1]) if ends else nullcontext():
                return self._decoder(input_ids=ids, position_ids=positions, use_cache=False)[0]

        return self._run(forward)

    def _difference(self, states: torch.Tensor) -> str | None:
        return state_difference(states, self._expected, _FIRST, self._exact)


def state_difference(
    states: torch.Tensor, expected: torch.Tensor, split: int, exact: bool
) -> str | None:
    """What is wrong with hidden states [tokens, width], or None. Unless they are `exact`, the
    median tokens before and after `split` count."""
    expected = expected.float()
    errors = (states.float() - expected).norm(dim=-1) / expected.norm(dim=-1).clamp(min=1e-30)
    if not exact:
        errors = torch.stack([errors[:split].median(), errors[split:].median()])
    error, limit = float(errors.max()), _EXACT if exact else _HALF
    if error <= limit:
        return None
    return f"hidden states differ from the reference by {error:.2g}, and {limit:g} is allowed"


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
