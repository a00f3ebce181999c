# SPDX-License-Identifier: Apache-2.0
"""The GPUs that can be simulated: the planner's table, and what that does not say."""

import csv
from dataclasses import dataclass
from pathlib import Path

_TABLE = Path(__file__).resolve().parents[2] / "src/yeto/fleet/catalogue/gpus.csv"


@dataclass(frozen=True)
class GpuKind:
    driver_name: str
    processors: int
    megahertz: int
    shared_bytes: int  # The most shared memory of a block.
    bus_gb_s: int  # NCCL's bus bandwidth, which is an assumption.
    gb: int
    capability: tuple[int, int]
    tflops: float
    bandwidth_gb_s: float


def _kinds(details):
    rows = {row["gpu"]: row for row in csv.DictReader(_TABLE.read_text().splitlines())}
    return {
        name: GpuKind(
            *more,
            gb=int(rows[name]["memory_gb"]),
            capability=tuple(map(int, rows[name]["compute_capability"].split("."))),
            tflops=float(rows[name]["tflops"]),
            bandwidth_gb_s=float(rows[name]["bandwidth_gb_s"]),
        )
        for name, more in details.items()
    }


GPU_KINDS = _kinds(
    {
        "t4": ("Tesla T4", 40, 1590, 65536, 8),
        "l4": ("NVIDIA L4", 58, 2040, 101376, 16),
        "rtx-4090": ("NVIDIA GeForce RTX 4090", 128, 2520, 101376, 16),
        "a100": ("NVIDIA A100-SXM4-40GB", 108, 1410, 166912, 230),
        "a100-80gb": ("NVIDIA A100-SXM4-80GB", 108, 1410, 166912, 230),
        "h100": ("NVIDIA H100 80GB HBM3", 132, 1980, 232448, 360),
        "b200": ("NVIDIA B200", 148, 1965, 232448, 700),
    }
)
