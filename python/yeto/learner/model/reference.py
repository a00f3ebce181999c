# SPDX-License-Identifier: Apache-2.0
"""The reference of a loss is the policy at the run's start. If that had an adapter, a copy stays
in host memory and goes into every snapshot or cut. It never comes from the weights that an island
joins or resumes with."""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load, save

from yeto.learner.options import Options
from yeto.learner.parameters import Parameters
from yeto.learner.snapshots.checkpointer import PARAMS, trainer_state_in
from yeto.learner.snapshots.snapshot import State, read_tensors

REFERENCE_FILE = "reference.bin"  # In the safetensors format.


def starting_adapter(
    options: Options, parameters: Parameters, cut: State | None
) -> list[np.ndarray] | None:
    """Float32 arrays like `parameters.tensors`, or None if the run began with the base model."""
    if options.tuning == "full" or cut is None:
        return None
    stored: Mapping[str, Any]
    parent = Path(options.resume_from or "") / "adapter_model.safetensors"
    if REFERENCE_FILE in cut.blobs:
        stored = load(cut.blobs[REFERENCE_FILE])
    elif not cut.facts:  # These are the parent's weights.
        stored = parameters.adopt(cut.tensors[PARAMS])
    elif options.resume_from and parent.is_file():  # The cut has no copy of it.
        stored = parameters.adopt(read_tensors(parent, parameters.framework))
    else:
        return None
    tensors = trainer_state_in(State(0, 0, {PARAMS: dict(stored)}, {}), parameters.names, 0)
    return [_float32_copy(tensors.parameters[name]) for name in parameters.names]


def reference_file(parameters: Parameters, adapter: Sequence[np.ndarray]) -> bytes:
    return bytes(save(dict(zip(parameters.names, adapter, strict=True))))


def reference_digest(adapter: Sequence[np.ndarray]) -> str:
    digest = hashlib.sha256()
    for array in adapter:
        digest.update(array.data)
    return digest.hexdigest()


def _float32_copy(tensor: Any) -> np.ndarray:
    array = tensor if isinstance(tensor, np.ndarray) else tensor.float().numpy()
    return np.array(array, np.float32, order="C")
