# SPDX-License-Identifier: Apache-2.0
"""What all tests of this folder need."""

from __future__ import annotations

import os

import pytest
from torch_threads import use_one_thread

use_one_thread()
os.environ["OMP_NUM_THREADS"] = "1"  # On a busy machine, a child's threads spin for each other.


@pytest.fixture(autouse=True)
def settings_of_slow_tests(request, monkeypatch):
    if request.node.get_closest_marker("slow"):
        monkeypatch.setattr("warm_start.python_path", lambda: "")  # Processes start as for users.
