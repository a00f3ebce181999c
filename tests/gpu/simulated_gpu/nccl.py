# SPDX-License-Identifier: Apache-2.0
"""This process as rank 0 of several. The other ranks do not exist, and nothing is sent."""

from functools import partial

import torch
import torch.testing._internal.distributed.fake_pg  # Registers the backend "fake".
from shared.host_device import nothing, tensors_in
from torch import distributed
from torch.distributed import distributed_c10d as c10d

from simulated_gpu.counters import count_call, gpu
from simulated_gpu.hollow import is_hollow

# A group that is made for one of these has no backend for the other's tensors, and so raises.
_BACKENDS = {"nccl": "cuda:fake", "gloo": "cpu:fake", None: None}
_library = torch.library.Library("c10d", "IMPL")


def from_other_rank(own):
    """What another rank contributes to `all_gather_object`. A trace may replace this function."""
    return own


def _all_gather_object(gathered, own, group=None):
    gathered[:] = [own, *[from_other_rank(own)] * (len(gathered) - 1)]


def _collective(operator, kernel, keys, output, source, *more):
    """Counts one call, where the fake backend would make a copy for each rank."""
    gpu.check(operator, tensors_in([output, source]))
    count_call(operator._opname, [output, source])
    skipped = is_hollow(output) or is_hollow(source)
    if not skipped:
        return kernel.call_boxed(keys, output, source, *more)
    distributed.ProcessGroup.unbox(more[0])._get_backend(output.device)
    return output, torch._C._distributed_c10d.FakeWork().boxed()


def install(size):
    def init_process_group(backend=None, *_args, **_kwargs):
        backend, store = _BACKENDS.get(backend) or "fake", distributed.HashStore()
        c10d.init_process_group(backend, store=store, rank=0, world_size=size)

    def new_group(ranks=None, timeout=None, backend=None, **_kwargs):
        return c10d.new_group(ranks, backend=_BACKENDS.get(backend, "fake"))

    distributed.init_process_group, distributed.new_group = init_process_group, new_group
    distributed.all_gather_object, distributed.barrier = _all_gather_object, nothing
    for name in ("_allgather_base_", "_reduce_scatter_base_"):
        operator = getattr(torch.ops.c10d, name).default
        kernel = partial(_collective, operator, torch.library.get_kernel(operator, "CUDA"))
        _library.impl(name, kernel, "CUDA", with_keyset=True)
