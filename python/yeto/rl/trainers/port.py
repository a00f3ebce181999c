# SPDX-License-Identifier: Apache-2.0
"""What a framework implements to train a policy. Advantages, denominators and mini-batches are not
its concern: update.py computes them."""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult, TrainerBase
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.algorithms.advantages import Floats
from yeto.rl.ports import Probe
from yeto.rl.samples import Sample

# For a release that only approximates the trainer's weights. It still finds a destroyed model.
ROUGH_PROBE = 5.0
_NO_IMAGES = "this RL backend does not take prompts with images"


class Tolerance(NamedTuple):
    """The mean absolute difference between the engine's and the trainer's log-probs that their
    precision explains. A probe gets more in low precision: it is short, its tokens may be
    unlikely, and a false alarm would end the run."""

    name: str
    samples: float
    probe: float


def tolerance_for(options: Options, float32: bool) -> Tolerance:
    """`float32` says that the trainer computes in it, and that releases are not rounded."""
    if options.base_quantization != "none":  # The engine has the unquantized base.
        return Tolerance("NF4", 1.0, ROUGH_PROBE)
    on_gpus = "cuda" in options.rl_fleet_devices
    if float32 and not (on_gpus and options.dtype == "auto"):
        return Tolerance("float32", 0.005, 0.005)
    return Tolerance("16-bit", 0.1, 1.0)


class Scores(NamedTuple):
    """Of a sample, with one entry per generated token."""

    logprobs: Floats  # At the sampling temperature.
    truncated: Floats  # After top-k and top-p too, as the engine reports them.
    values: Floats  # Zeros without a value head.


@dataclass
class TrainingSample:
    """A sample with the inputs of its loss. The arrays have one entry per generated token."""

    sample: Sample
    advantages: Floats
    weight: float = 1.0  # Of each token's loss.
    old: Scores | None = None  # Before the round's first step. None: this is that step.
    reference: Floats | None = None  # The starting policy's log-probs, if there is a KL penalty.
    returns: Floats | None = None  # What the value head should predict.
    is_stale: np.ndarray | bool = False  # Whether an earlier version sampled the token.
    clip_margin: float = 0.0  # It widens the clip range on both sides.


def check_samples(samples: Sequence[Sample], vocabulary: int | None) -> None:
    for sample in samples:
        unknown = sample.ids.min() < 0 or (vocabulary and sample.ids.max() >= vocabulary)
        if sample.loss_mask[0] or unknown:
            what = "a sample has no prompt, or a token that is not in the model's vocabulary"
            raise YetoError("E_DATA", what, hint="check that the engine serves --model")


class PolicyTrainer(TrainerBase):
    """All ranks call the same methods with the same samples, and get the same results. Every
    sample has a generated token, and none at position 0. Dropout is off."""

    release_kind: str  # "adapter", "delta" or "full".
    tolerance: Tolerance

    @abstractmethod
    def __init__(self, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> None: ...

    @classmethod
    def for_images(cls, options: Options, ranks: Ranks, spec: AlgorithmSpec) -> "PolicyTrainer":
        """A trainer whose samples may have images. `check_images` says which backends have one."""
        raise YetoError("E_CONFLICT", _NO_IMAGES)

    def export_with_images(self, folder: Path, sample: Sample) -> Probe:
        """As `export`, for such a trainer. The probe is of the sample's response."""
        raise YetoError("E_CONFLICT", _NO_IMAGES)

    @abstractmethod
    def forward(self, samples: Sequence[Sample], reference: bool = False) -> list[Scores]:
        """The scores under the policy, or under the base model."""

    def forward_with(
        self, adapter: Sequence[np.ndarray], samples: Sequence[Sample]
    ) -> list[Scores]:
        """The scores under another LoRA adapter, given as float32 arrays like the tensors of
        `parameters`. Call it only before the first `forward_backward` of a round."""
        self.parameters().swap(adapter)
        self.weights_changed()
        try:
            return self.forward(samples)
        finally:
            self.parameters().swap(adapter)
            self.weights_changed()

    @abstractmethod
    def forward_backward(self, samples: Sequence[TrainingSample]) -> list[Scores]:
        """Sets the gradients to those of the weighted sum of the tokens' losses."""

    @abstractmethod
    def optimizer_step(self, denominator: float, lr: float) -> StepResult:
        """Divides loss and gradients by `denominator` and updates the weights, unless one of them
        is not finite. If the result says `again`, repeat `forward_backward` and this call."""

    @abstractmethod
    def read_gradients(self, into: Sequence[np.ndarray], factor: float) -> None:
        """Copies `factor` times the gradients of `forward_backward` into arrays like the tensors of
        `parameters`. Unless those are slices, only the arrays of rank 0 are touched."""

    @abstractmethod
    def write_gradients(self, values: Sequence[np.ndarray], factor: float) -> None:
        """The reverse: the next `optimizer_step` uses `factor` times these."""

    def finish_round(self) -> None:
        """Brings `parameters` up to date after optimizer steps, if they are a copy."""

    def weights_changed(self) -> None:
        """Says that the sync session has written into `parameters`."""

    @abstractmethod
    def export(self, folder: Path, ids: Sequence[int]) -> Probe:
        """Writes what an engine loads into a new or empty folder, on rank 0: a PEFT adapter, or a
        model that is in bf16 for a delta. The probe is of the first of `ids`."""

    @abstractmethod
    def set_chat(self, stop_ids: Sequence[int], uses_template: bool) -> None:
        """Says how responses were generated, for the tokenizer files that `save` writes."""

    def share_base(self) -> object:
        """A model for the `hf` engine that uses this trainer's frozen weights, or None. With one,
        `free_memory` must leave them on the device."""
        return None

    @abstractmethod
    def free_memory(self) -> None:
        """Moves everything off the devices, for an engine that shares them. Any later use of the
        trainer or its `parameters` may bring it back, so the engine must be asleep by then."""
