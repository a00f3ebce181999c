# SPDX-License-Identifier: Apache-2.0
"""What all tests of this folder need."""

from __future__ import annotations

import os

import pytest
from torch_threads import use_one_thread

use_one_thread()
os.environ["OMP_NUM_THREADS"] = "1"  # On a busy machine, a child's threads spin for each other.
# The slow tests of these files pause or inspect processes, or depend on how they start.
COLD_STARTS = {
    "foreign_wheel", "guide_pages", "hub_token", "mlx_runs", "moved_runs", "offline", "old_glibc",
    "rl_cuts", "rl_distillation", "rl_elastic_run", "rl_faults", "rl_miles_run", "rl_quick_start",
    "rl_ssh", "rl_verl_run", "run_faults", "shape_memory", "store_credentials", "unattended",
    "wandb",
}  # fmt: skip


@pytest.fixture(autouse=True)
def settings_of_slow_tests(request, monkeypatch):
    is_cold = request.path.stem.removeprefix("test_") in COLD_STARTS
    if is_cold and request.node.get_closest_marker("slow"):
        monkeypatch.setattr("warm_start.python_path", lambda: "")  # Processes start as for users.
