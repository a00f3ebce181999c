# SPDX-License-Identifier: Apache-2.0
"""Makes PyTorch safe for tests that fork learners from their own process."""

import os

import torch


def use_one_thread():
    # Further threads would be missing in a fork, which would wait for them forever.
    torch.set_num_threads(1)
    # A fork replaces the pool at its first use, without a lock. If two of Transformers' loading
    # threads get there first, one fails with "Invalid thread pool".
    os.register_at_fork(after_in_child=lambda: torch.set_num_threads(1))
