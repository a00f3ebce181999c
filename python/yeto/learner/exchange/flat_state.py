# SPDX-License-Identifier: Apache-2.0
"""Converts between a trainer's state and that of the syncer's checkpoint.

The latter is a float32 array [parts, values] on rank 0, with the tensors one after another. Its
parts are the weights and, if the syncer has this optimizer, AdamW's two moments. A Muon tensor has
its momentum in the first of them.
"""

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import Trainer, TrainerState


class FlatState:
    """All ranks construct it, and call each method together."""

    def __init__(self, options: Options, trainer: Trainer, ranks: Ranks) -> None:
        self._trainer = trainer
        self._parameters = trainer.parameters()
        self._ranks = ranks
        self._places: list[list[slice]] = ranks.gather(list(self._own_places()))
        is_muon = options.optimizer == "muon"
        self._moments = [
            ("momentum_buffer",) if is_muon and role.is_hidden else ("exp_avg", "exp_avg_sq")
            for role in trainer.tensor_roles()
        ]
        is_built_in = type(trainer).__module__.startswith("yeto.")
        self.parts = 3 if is_built_in and options.optimizer in ("adamw", "muon") else 1
        wholes = self._parameters.slices or self._parameters.tensors
        self.count = sum(math.prod(whole.shape) for whole in wholes)  # The values in one part.

    def gather(
        self, out: np.ndarray | None, senders: Ranks, copy: TrainerState | None, parts: int
    ) -> None:
        """Fills `out`, which only rank 0 has, with the first `parts`, from a host copy of the state
        or else from the trainer. Only `senders` call it: the ranks with values of their own."""
        for index, part, values in self._own_values(copy, parts):
            if out is None:
                senders.send(values, 0)
                continue
            out[part, self._places[0][index]] = values
            for rank in range(1, senders.size):
                senders.receive_(out[part, self._places[rank][index]], rank)

    def load(self, flat: np.ndarray | None, steps: int) -> None:
        """Loads rank 0's `flat`, which is the state after so many optimizer steps."""
        parts = min(self.parts, self._ranks.share(None if flat is None else len(flat)))
        weights: dict[str, Any] = {}
        optimizer: dict[str, Any] = {}
        for index, name in enumerate(self._parameters.names):
            weights[name] = self._scatter(flat, 0, index)
            for part, moment in enumerate(self._moments[index][: parts - 1], 1):
                optimizer[f"{name}/{moment}"] = self._scatter(flat, part, index)
                optimizer[f"{name}/step"] = np.array(steps, np.float32)
        if optimizer:
            self._trainer.load_state_dict(TrainerState(weights, optimizer))
        else:
            self._parameters.assign(list(weights.values()))

    def _own_places(self) -> Iterator[slice]:
        """Where this rank's rows of each tensor are among the values."""
        parameters = self._parameters
        start = 0
        for index, tensor in enumerate(parameters.tensors):
            piece = parameters.slices[index] if parameters.slices else None
            first = start + (piece.first * piece.width if piece else 0)
            yield slice(first, first + math.prod(tensor.shape))
            start += math.prod((piece or tensor).shape)

    def _own_values(
        self, copy: TrainerState | None, parts: int
    ) -> Iterator[tuple[int, int, np.ndarray]]:
        """The index of each tensor, each part, and this rank's flat values of it on the host."""
        parameters = self._parameters
        # `copy_to` is all that a backend with its own tensor type must have.
        if parts == 1 and copy is None:
            arrays = [np.empty(tensor.shape, np.float32) for tensor in parameters.tensors]
            parameters.copy_to(arrays)
            yield from ((index, 0, array.ravel()) for index, array in enumerate(arrays))
            return
        state = copy or self._trainer.state_dict()
        optimizer = state.optimizer or {}
        for index, name in enumerate(parameters.names):
            weights = parameters.decompress(state.parameters[name]).ravel()
            yield index, 0, weights
            moments = [optimizer.get(f"{name}/{moment}") for moment in self._moments[index]]
            for part, moment in enumerate([*moments, None][: parts - 1], 1):
                values = np.zeros_like(weights) if moment is None else parameters.decompress(moment)
                yield index, part, values.ravel()

    def _scatter(self, flat: np.ndarray | None, part: int, index: int) -> np.ndarray:
        """This rank's rows of one part of a tensor."""
        shape = tuple(self._parameters.tensors[index].shape)
        if flat is None:
            own = np.empty(math.prod(shape), np.float32)
            self._ranks.receive_(own, 0)
            return own.reshape(shape)
        for rank in range(1, self._ranks.size):
            self._ranks.send(flat[part, self._places[rank][index]], rank)
        return flat[part, self._places[0][index]].reshape(shape)
