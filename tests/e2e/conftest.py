# SPDX-License-Identifier: Apache-2.0
"""What all tests of this folder need."""

from __future__ import annotations

import os

import pytest
import torch

# Some tests fork learners from this process. A pool of threads that began here would be missing in
# them, and they would wait for it forever; with one thread there is none.
torch.set_num_threads(1)
os.environ["OMP_NUM_THREADS"] = "1"  # On a busy machine, a child's threads spin for each other.


@pytest.fixture(autouse=True)
def settings_of_slow_tests(request, monkeypatch):
    if request.node.get_closest_marker("slow"):
        monkeypatch.setattr("warm_start.python_path", lambda: "")  # Processes start as for users.
