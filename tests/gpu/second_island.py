# SPDX-License-Identifier: Apache-2.0
"""The process groups of an island whose first GPU is not the machine's first. test_gpu_device.py
starts this."""

import os

import pytest
import simulated_gpu
import torch
from torch import distributed


def all_reduce(group=None):
    distributed.all_reduce(torch.ones(3, device="cuda"), group=group)


def main():
    simulated_gpu.install(2e9, ranks=2, values=True)
    from yeto.backends.torch.distributed import Group, start, start_alone

    os.environ["YETO_FIRST_CARD"] = "2"
    start(1, [], device="cuda")
    distributed.init_process_group("nccl")
    with pytest.raises(RuntimeError, match="bound to GPU 0, but the tensor is on GPU 2"):
        all_reduce()
    for create in (lambda: Group([], "cuda"), lambda: start_alone("cuda")):
        distributed.destroy_process_group()
        create()
        all_reduce()
        all_reduce(distributed.new_group([0, 1]))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main)
