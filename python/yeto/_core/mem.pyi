# SPDX-License-Identifier: Apache-2.0
"""How much memory training takes: the planner's model (src/yeto/fleet/plan/memory.h)."""

from collections.abc import Mapping, Sequence
from typing import Any

from yeto._core._model import ModelShape as ModelShape

CARD_SHARE: float  # of a card's memory that `total` may reach
LONGEST_TILE: int

class Savings:
    may_tile: bool
    may_offload: bool
    tiled: bool
    offloaded_layers: float
    @property
    def parks(self) -> bool: ...
    @staticmethod
    def of(tiled_mlp: str, activation_offload: str, weight_offload: str = "off") -> Savings: ...

class OffloadedWeights:
    streamed_layers: float
    host_bytes: float

class TrainShape:
    full: bool
    nf4: bool
    scoring_passes: int
    lora_r: float
    expert_r: float
    doubles_gate_up: bool
    nf4_experts: bool
    attention_only: bool
    f32_adapter: bool
    seq_len: float
    micro_batch: float
    checkpointing: bool
    sharded: bool
    liger: bool
    image_tokens: float
    image_share: float
    trains_projector: bool
    trains_tower: bool
    cards: float
    value_bytes: float
    moment_bytes: float
    loss_chunk_bytes: float
    sequences: int
    kept_layers: float
    pass_tokens: float
    evaluation_tokens: float
    example_tokens: float
    attended_tokens: float
    longest_row: float
    target_share: float
    activation_factor: float
    fused_loss: bool
    expert_kernels: bool
    context_parallel: float
    savings: Savings
    has_runtime: bool
    def __copy__(self) -> TrainShape: ...
    @property
    def longest_example(self) -> float: ...

# These are described in src/yeto/fleet/plan/passes.h, context_parallel.h and step_time.h.
class GpuRates:
    link_bytes: float

class GpuStep:
    def __init__(self, samples: float, mean_tokens: float, max_tokens: float, /) -> None: ...

class PassLimits:
    def __init__(
        self, usable_bytes: float, may_recompute: bool, given_tokens: float, /
    ) -> None: ...

class PassPlan:
    capacity: float
    step_s: float
    usual: TrainShape
    largest: TrainShape
    efficient_samples: float

class IslandStep:
    def __init__(self, samples: float, mean_tokens: float, max_tokens: float, /) -> None: ...

class SplitLimits:
    def __init__(
        self, given: float, machine_gpus: float, machine_link: float, weighs_time: bool, /
    ) -> None: ...

class SplitPlan:
    gpus: float
    above_tokens: float
    fits: bool
    largest: TrainShape
    computing_s: float
    step_s: float

def plan_split(
    model: ModelShape,
    train: TrainShape,
    step: IslandStep,
    limits: PassLimits,
    split: SplitLimits,
    rates: GpuRates,
    /,
) -> SplitPlan: ...
def denoiser_shape(sizes_json: str, /) -> ModelShape: ...
def calibrated(
    model: ModelShape, train: TrainShape, gpu: str, kernels: str, calibration: str, /
) -> TrainShape: ...
def fewest_recomputed(model: ModelShape, train: TrainShape, usable_bytes: float, /) -> int: ...
def offloaded_weights(model: ModelShape, train: TrainShape, /) -> OffloadedWeights: ...
def with_fewest_streamed(
    model: ModelShape, train: TrainShape, usable_bytes: float, may_recompute: bool, /
) -> Savings: ...
def with_fewest_savings(
    model: ModelShape, train: TrainShape, usable_bytes: float, /
) -> TrainShape: ...
def tile_tokens(model: ModelShape, /) -> float: ...
def gpu_peaks(gpu: str, /) -> tuple[float, float]:
    """TFLOPs and GB/s of memory bandwidth, by the driver's name; 0 if unknown."""

def constants() -> dict[str, float]:
    """Those of src/yeto/fleet/plan/priors.def."""

def gpu_rates(
    gpu: str, train: TrainShape, spans_machines: bool, changed: Mapping[str, float] = ...
) -> GpuRates:
    """`changed` replaces some of the `constants()`."""

def plan_passes(
    model: ModelShape, train: TrainShape, step: GpuStep, limits: PassLimits, rates: GpuRates, /
) -> PassPlan: ...
def model_shape(config_json: str, tensors: Mapping[str, Sequence[int]] = ...) -> ModelShape | None:
    """None for an architecture whose sizes are not known."""

def coarse_shape(parameters: float) -> ModelShape:
    """Of such an architecture."""

def estimate(
    model: ModelShape, train: TrainShape, card: str, kernels: str, calibration: str
) -> dict[str, Any]:
    """Of one card: `terms` (bytes by name), `total` (with margin, kappa and runtime), and `kappa`
    by the lines of `calibration` that have this `key`. Also `flops_per_token`, and `work`, which is
    equal for trainings of like speed."""
