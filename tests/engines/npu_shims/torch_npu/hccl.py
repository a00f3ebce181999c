# SPDX-License-Identifier: Apache-2.0
"""The process group backend `hccl`. Its collectives run on the gloo backend of the same group."""

import warnings
from functools import partial

import torch
from shared.host_device import each, on_host
from torch import distributed

from torch_npu import npu

_COLLECTIVES = "allreduce_ broadcast_ _allgather_base_ _reduce_scatter_base_".split()
_library = torch.library.Library("c10d", "IMPL")


def _collective(operator, *args):
    group = next(one for one in args if isinstance(one, torch.ScriptObject))
    # This raises if the group was made without a backend for the device.
    distributed.ProcessGroup.unbox(group)._get_backend(torch.device("npu"))
    npu.calls["hccl"] += 1
    tensors = [one for one in args if isinstance(one, torch.Tensor | list)]

    def to_host(value):
        return on_host(value) if isinstance(value, torch.Tensor) else value

    _, work = operator(*each(to_host, args))
    return tensors[0], work


def register():
    distributed.Backend.register_backend("hccl", distributed.ProcessGroupGloo, devices=["npu"])
    with warnings.catch_warnings(action="ignore"):  # These replace kernels of PyTorch.
        for name in _COLLECTIVES:
            kernel = partial(_collective, getattr(torch.ops.c10d, name).default)
            _library.impl(name, kernel, "PrivateUse1")
