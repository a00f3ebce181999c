# SPDX-License-Identifier: Apache-2.0
"""How much memory training takes: the planner's model (src/yeto/fleet/plan/memory.h)."""

from typing import Any

CARD_SHARE: float  # of a card's memory that `total` may reach

class ModelShape:
    @property
    def experts(self) -> float: ...
    @property
    def image_tokens(self) -> float: ...

class TrainShape:
    full: bool
    nf4: bool
    scoring_passes: int
    lora_r: float
    expert_r: float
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

def model_shape(config_json: str) -> ModelShape | None:
    """None for an architecture whose sizes are not known."""

def coarse_shape(parameters: float) -> ModelShape:
    """Of such an architecture."""

def estimate(
    model: ModelShape, train: TrainShape, card: str, kernels: str, calibration: str
) -> dict[str, Any]:
    """Of one card: `terms` (bytes by name), `total` (with margin, kappa and runtime), and `kappa`
    by the lines of `calibration` that have this `key`. Also `flops_per_token`, and `work`, which is
    equal for trainings of like speed."""
