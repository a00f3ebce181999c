# SPDX-License-Identifier: Apache-2.0
"""What all tests of this folder need."""

from __future__ import annotations

import os

import pytest
from torch_threads import use_one_thread

use_one_thread()
os.environ["OMP_NUM_THREADS"] = "1"  # On a busy machine, a child's threads spin for each other.
# These slow tests, or those of these files, pause or inspect processes or depend on how they start.
COLD_STARTS = {
    "foreign_wheel", "guide_pages", "hub_token", "mlx_runs", "moved_runs", "offline", "old_glibc",
    "rl_faults", "rl_quick_start", "run_faults", "store_credentials", "unattended",
    "a_move_that_is_killed_half_way_ends_in_the_old_or_the_new_split",
}  # fmt: skip


@pytest.fixture(autouse=True)
def settings_of_slow_tests(request, monkeypatch):
    names = {name.removeprefix("test_") for name in (request.path.stem, request.node.originalname)}
    if names & COLD_STARTS and request.node.get_closest_marker("slow"):
        monkeypatch.setattr("warm_start.python_path", lambda: "")  # Processes start as for users.
