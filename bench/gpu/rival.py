# SPDX-License-Identifier: Apache-2.0
"""What differs between the rivals. A subclass imports its libraries when it is constructed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from bench.gpu.arm import Arm
from bench.gpu.jobs import Job


class UnsupportedError(Exception):
    """The rival cannot train this job at its best with this machine's libraries."""


class Rival(ABC):
    def __init__(self, arm: Arm) -> None:
        self.arm = arm
        self.job = arm.job

    @abstractmethod
    def load(self, tokens_max: int) -> tuple[Any, Any]:
        """The model with its adapter, and the tokenizer. No micro-batch exceeds `tokens_max`."""

    @abstractmethod
    def trainer_options(self, tokens_max: int) -> dict[str, Any]:
        """Its own values for `SFTConfig` or `DPOConfig`."""


def lora_targets(job: Job) -> list[str]:
    """The linear layers that Yeto adapts by default. Experts are not among them."""
    names = ["q_proj", "k_proj", "v_proj", "o_proj"]
    if job.is_hybrid:
        names += ["in_proj_qkv", "in_proj_z", "in_proj_a", "in_proj_b", "out_proj"]
    return names if job.has_experts else [*names, "gate_proj", "up_proj", "down_proj"]
