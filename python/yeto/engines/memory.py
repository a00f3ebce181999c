# SPDX-License-Identifier: Apache-2.0
"""How much of a GPU's memory an engine gets. The planner (src/yeto/fleet/plan) has the same
constants, which a test compares."""

import subprocess
from dataclasses import dataclass

SHARED_FRACTION = 0.8  # Of a GPU on which engine and trainer take turns.
OWN_FRACTION = 0.85
RUNTIME_BYTES = 1.9e9  # The part of the budget for CUDA context, workspace and graphs.
USUAL_BATCH = 256  # RUNTIME_BYTES covers the graphs of so many responses.
GRAPH_BYTES = 2 << 20  # What SGLang itself reserves for each.
DETERMINISTIC_BYTES = 1536 << 20  # SGLang's workspace grows by this with --deterministic.
CONTEXT_BYTES = 0.5e9  # What an engine has taken by the time it measures the free memory.
TEACHER_SEQUENCES = 3  # A teacher's cache holds so many of the greatest length.
SCORED_TOKENS = 2048  # It computes their logits together; this is also SGLang's default.
LOGIT_BYTES = 10  # In 16 bits, in float32, and as a log-prob.
STATES_PER_SEQUENCE = 5  # SGLang keeps earlier linear-attention states for its prefix cache.
_SPARE_FRACTION = 0.05  # Stays free, since what a trainer leaves behind grows in its first round.


@dataclass(frozen=True)
class GpuMemory:
    """The bytes of one GPU before an engine starts on it."""

    total: float
    free: float

    def budget(self, fraction: float) -> float:
        """The bytes of an engine that asks for this share of the whole GPU."""
        return max(0.0, min(fraction * self.total, self.free - _SPARE_FRACTION * self.total))


def measure(gpus: str) -> GpuMemory | None:
    """The fullest of these GPUs, which are named as in CUDA_VISIBLE_DEVICES. None if the driver
    does not say, as for a MIG instance."""
    query = ["nvidia-smi", "--query-gpu=memory.total,memory.free", "--format=csv,noheader,nounits"]
    try:
        answer = subprocess.run(
            [*query, f"--id={gpus}"], capture_output=True, text=True, timeout=60, check=True
        )
        rows = (line.split(",") for line in answer.stdout.splitlines())
        found = [GpuMemory(int(total) << 20, int(free) << 20) for total, free in rows]
        return min(found, key=lambda gpu: gpu.free)
    except (OSError, ValueError, subprocess.SubprocessError):
        return None
