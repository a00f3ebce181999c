# SPDX-License-Identifier: Apache-2.0
"""Makes PyTorch safe for tests that fork learners from their own process."""

import os
from contextlib import suppress

import torch


def use_one_thread():
    # Further threads would be missing in a fork, which would wait for them forever.
    torch.set_num_threads(1)
    # A fork replaces the pool at its first use, without a lock. If two of Transformers' loading
    # threads get there first, one fails with "Invalid thread pool".
    os.register_at_fork(after_in_child=lambda: torch.set_num_threads(1))
    # The first backward pass starts a thread for each device, and forks then refuse such passes.
    # There is no device yet, but torch.compile registers a fake GPU.
    torch.ones(1, requires_grad=True).sum().backward()


def schedule_as_batch() -> None:
    """On a busy machine, gloo's ranks use less CPU time if a thread that wakes up does not preempt
    the running one. Later threads and child processes inherit the policy."""
    with suppress(AttributeError, OSError):  # Other kernels lack it.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
