# SPDX-License-Identifier: Apache-2.0
"""The one description of a model. src/yeto/model/model_shape.h and families.h explain the names."""

from enum import Enum

class ModelShape:
    type: str
    layers: int
    hidden: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate: int
    vocabulary: int
    positions: int
    extended_positions: int
    tied: bool
    parameters: int
    experts: int
    experts_used: int
    expert_ff: int
    kv_values: int
    state_values: int
    delta_rule: bool
    attention_interval: int
    image_tokens: float
    def largest_image(self, tokens: float, pixels: float, has_conventions: bool, /) -> float: ...

class Trait(Enum):
    POSITION_TABLE = ...
    ENGINE_LORA = ...
    VLLM_LORA = ...
    NO_VLLM_IMAGES = ...
    SGLANG_IMAGES = ...

def describe(config_json: str, /) -> ModelShape: ...
def families_with(trait: Trait, /) -> list[str]: ...
def canonical_name(model_type: str, name: str, /) -> str:
    """The name that a tensor has whichever class of Transformers holds it."""

def is_vision(name: str, /) -> bool: ...
def is_in_tower(name: str, /) -> bool:
    """Whether a tensor or module belongs to a vision or audio tower, or to its projector."""
