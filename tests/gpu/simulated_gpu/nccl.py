# SPDX-License-Identifier: Apache-2.0
"""This process as one rank of several. The other ranks do not exist, and nothing is sent."""

import os
import pickle
from functools import partial

import torch
import torch.testing._internal.distributed.fake_pg  # Registers the backend "fake".
from shared.host_device import tensors_in
from torch import distributed
from torch.distributed import distributed_c10d as c10d

from simulated_gpu import timeline
from simulated_gpu.counters import count_call, counts, gpu
from simulated_gpu.hollow import is_hollow
from yeto.self_test._costs import Cost, bytes_of, named_arguments

LATENCY_SECONDS = 20e-6
GLOO_BYTES_PER_S = 2e9
# In a ring of n ranks, each sends (n - 1) / n of the whole data so many times.
_RING_ROUNDS = {"allreduce_": 2, "allreduce_coalesced_": 2} | dict.fromkeys(
    """_allgather_base_ allgather_ allgather_into_tensor_coalesced_ _reduce_scatter_base_
    reduce_scatter_ reduce_scatter_tensor_coalesced_ alltoall_base_ gather_ scatter_""".split(),
    1,
)
_BETWEEN_TWO = "send", "recv_"
_SENT_ONCE = "broadcast_", "reduce_", *_BETWEEN_TWO
rank = 0  # Set it before the first group is made.
broadcasts = []  # The objects that rank 0 has sent, pickled. Another rank receives them from here.

# A group that is made for one of these has no backend for the other's tensors, and so raises.
_BACKENDS = {"nccl": "cuda:fake", "gloo": "cpu:fake", None: None}
_library = torch.library.Library("c10d", "IMPL")
_bound = None  # The only GPU whose tensors NCCL takes. Subgroups inherit it.


def from_other_rank(own):
    """What another rank contributes to `all_gather_object`. A trace may replace this function."""
    return own


def _all_gather_object(gathered, own, group=None):
    counts.collectives.append("all_gather_object")
    gathered[:] = [from_other_rank(own)] * len(gathered)
    gathered[distributed.get_rank(group)] = own


def _broadcast_object_list(objects, *_args, **_kwargs):
    counts.collectives.append("broadcast_object_list")
    if rank == 0:
        broadcasts.append(pickle.dumps(objects))
    else:
        assert broadcasts, f"rank {rank} waits for an object that rank 0 does not send"
        objects[:] = pickle.loads(broadcasts.pop(0))


def _collective(operator, kernel, keys, *args):
    name, tensors = operator._opname, tensors_in(args)
    group = distributed.ProcessGroup.unbox(named_arguments(operator, args, {})["process_group"])
    size, device = group.size(), tensors[0].device
    group._get_backend(device)  # Raises if there is none.
    whole = max(bytes_of(tensors_in([one])) for one in args)
    if name in ("gather_", "scatter_"):  # Only one rank has all the parts.
        whole = size * tensors[0].nbytes
    if name not in _BETWEEN_TWO:
        what = f"{whole} bytes of {tensors[0].dtype} on {device.type}"
        counts.collectives.append(f"{name} of {what} among {size} ranks")
    sent = whole * _RING_ROUNDS[name] * (size - 1) / size if name in _RING_ROUNDS else whole
    if device.type == "cpu":
        timeline.host().work(LATENCY_SECONDS + sent / GLOO_BYTES_PER_S)
    else:
        gpu.check(operator, tensors)
        if _bound not in (None, own := torch.cuda.current_device()):
            raise RuntimeError(f"NCCL is bound to GPU {_bound}, but the tensor is on GPU {own}")
        seconds = LATENCY_SECONDS + sent / (gpu.kind.bus_gb_s * 1e9)
        written = [] if name == "send" else tensors_in(args[:1])
        count_call(name, Cost(bytes_of(tensors)), tensors, written, seconds)
    if not any(map(is_hollow, tensors)):
        return kernel.call_boxed(keys, *args)
    work = torch._C._distributed_c10d.FakeWork().boxed()  # The fake backend would make copies.
    return (args[0], work) if len(operator._schema.returns) == 2 else work


def _gpu_of_group(device_id):
    """From PyTorch 2.15 on, NCCL ignores `set_device`; see `_nccl2_device` in c10d."""
    if device_id is not None:
        return device_id.index
    if hasattr(c10d, "_nccl2_device"):
        return int(os.environ.get("LOCAL_RANK", rank)) % torch.cuda.device_count()
    return None


def install(size):
    def init_process_group(backend=None, *_args, device_id=None, **_kwargs):
        global _bound
        _bound = _gpu_of_group(device_id)
        backend, store = _BACKENDS.get(backend) or "fake", distributed.HashStore()
        c10d.init_process_group(backend, store=store, rank=rank, world_size=size)

    def new_group(ranks=None, timeout=None, backend=None, **_kwargs):
        return c10d.new_group(ranks, backend=_BACKENDS.get(backend, "fake"))

    distributed.init_process_group, distributed.new_group = init_process_group, new_group
    distributed.all_gather_object = _all_gather_object
    distributed.broadcast_object_list = _broadcast_object_list
    distributed.barrier = lambda *_, **__: counts.collectives.append("barrier")
    for name in (*_RING_ROUNDS, *_SENT_ONCE):
        operator = getattr(torch.ops.c10d, name).default
        for key in ("CPU", "CUDA"):
            kernel = partial(_collective, operator, torch.library.get_kernel(operator, key))
            _library.impl(name, kernel, key, with_keyset=True)
