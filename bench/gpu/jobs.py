# SPDX-License-Identifier: Apache-2.0
"""The jobs, their goals, and which of them share the GPU while they start."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

Mode = Literal["measure", "smoke", "rehearse"]
ARMS = {"unsloth": "Unsloth", "trl": "TRL with Liger", "yeto": "Yeto"}  # In the order of timing.
LORA_RANK, LORA_ALPHA = 16, 32  # Yeto's defaults.
_TEMPLATE_TOKENS = 19
_LONG_ROW = 32_000 - _TEMPLATE_TOKENS


@dataclass(frozen=True)
class Job:
    name: str
    model: str  # A key of `real_sizes.PUBLISHED`.
    goal: float  # For least_memory it is an upper limit.
    tuning: Literal["lora", "qlora", "full"] = "lora"
    is_dpo: bool = False
    layers: int | None = None  # None: as published.
    shortest: int = 200  # Tokens of a row, without the chat template's.
    longest: int = 3900
    seq_len: int = 4096
    batch: int = 24  # Examples in a step, which gives about 32,000 tokens.
    micro_batches: int = 4  # In a rival's step. Yeto chooses its own.
    warmup_steps: int = 1
    timed_steps: int = 4
    memory_limit_gb: float | None = None
    measures_memory: bool = False  # Instead of speed.

    @property
    def has_experts(self) -> bool:
        return self.model == "qwen3-30b-a3b"

    @property
    def is_hybrid(self) -> bool:
        return self.model == "qwen3.5-9b"

    @property
    def arms(self) -> list[str]:
        return [arm for arm in ARMS if arm != "trl" or not self.measures_memory]

    @property
    def steps(self) -> int:
        """The last one is profiled."""
        return self.warmup_steps + self.timed_steps + 1


def _short(name: str, model: str, goal: float) -> Job:
    return Job(
        name, model, goal, shortest=60, longest=500, seq_len=2048, batch=4, micro_batches=1,
        warmup_steps=4, timed_steps=20,
    )  # fmt: skip


# The arms of a round load and compile side by side, and are then timed one by one in this order.
# A default launch plans with the whole GPU, so a job whose steps can fill it comes last.
ROUNDS = (
    (_short("short_small", "qwen3-0.6b", 5), Job("lora_8b", "qwen3-8b", 1.35)),
    (
        Job(
            "least_memory", "qwen3-8b", 0.9, shortest=_LONG_ROW, longest=_LONG_ROW, seq_len=32_768,
            batch=1, micro_batches=1, timed_steps=0, measures_memory=True,
        ),
        Job("qlora_8b", "qwen3-8b", 1.4, "qlora", micro_batches=8, memory_limit_gb=24),
        Job("full_small", "qwen3-1.7b", 1.3, "full", micro_batches=2),
    ),
    (
        _short("short_8b", "qwen3-8b", 2),
        Job("dpo_8b", "qwen3-8b", 2, is_dpo=True, batch=12, micro_batches=6),
    ),
    (Job("experts", "qwen3-30b-a3b", 2, layers=12, micro_batches=3),),
    (Job("hybrid", "qwen3.5-9b", 1.4),),
)  # fmt: skip
JOBS = {job.name: job for jobs in ROUNDS for job in jobs}


def sized(job: Job, mode: Mode) -> Job:
    """The job with as few layers, rows and steps as the mode needs."""
    if mode == "measure":
        return job
    longest = 8000 if job.measures_memory else min(job.longest, 600)
    longest = min(longest, 60) if mode == "rehearse" else longest
    return replace(
        job,
        layers=4 if job.is_hybrid else 2,  # Every fourth layer of the hybrid has full attention.
        shortest=longest if job.measures_memory else longest // 4,
        longest=longest,
        batch=min(job.batch, 4),
        micro_batches=min(job.micro_batches, 2),
        warmup_steps=1,
        timed_steps=min(job.timed_steps, 2),
    )
