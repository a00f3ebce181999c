# SPDX-License-Identifier: Apache-2.0
"""Lends the trainer's tensors to the run's own weights, which in a fleet are the merged ones."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from yeto.learner.exchange.boundary import Boundary
from yeto.learner.parameters import Parameters


@contextmanager
def holding(parameters: Parameters, values: list[np.ndarray] | None) -> Iterator[None]:
    """Puts the values into the tensors for a while. The tensors' own wait in those arrays."""
    if values is None:
        yield
        return
    parameters.swap(values)
    try:
        yield
    finally:
        parameters.swap(values)


@contextmanager
def holding_merged(parameters: Parameters, boundary: Boundary) -> Iterator[int]:
    """For a fleet. Gives the global step of those weights."""
    values = [np.empty(tensor.shape, np.float32) for tensor in parameters.tensors]
    step = sum(boundary.public_values(values))
    with holding(parameters, values):
        yield step
