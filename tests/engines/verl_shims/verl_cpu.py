# SPDX-License-Identifier: Apache-2.0
"""A platform for verl that computes on the CPU, through verl's own plug-in interface."""

import sys
from importlib.util import find_spec
from types import SimpleNamespace
from unittest.mock import Mock

import torch
from verl.plugin.platform.platform_cuda import PlatformCUDA
from verl.plugin.platform.platform_manager import PlatformRegistry

_COUNTERS = ("memory_allocated", "memory_reserved", "max_memory_allocated", "max_memory_reserved")
_MODULE = SimpleNamespace(
    **{name: getattr(torch.cpu, name) for name in torch.cpu.__all__},
    **dict.fromkeys(_COUNTERS, lambda *_: 0),
    mem_get_info=lambda *_: (0, 0),
    empty_cache=lambda: None,
    get_device_name=lambda *_: "CPU",
)


@PlatformRegistry.register(platform="cpu")
class PlatformCpu(PlatformCUDA):
    device_name = vendor_name = "cpu"
    device_module = _MODULE

    def is_available(self):
        return True

    def current_device(self):
        return "cpu"

    def device_count(self):
        return 1

    def communication_backend_name(self):
        return "gloo"


torch.Tensor.pin_memory = lambda self, *_: self  # FSDP pins the reference model.
# The worker imports verl's data readers and HTTP server without using them. Leaving them out saves
# installing pandas, datasets and FastAPI.
for unused in ("utils.dataset.rl_dataset", "utils.dataset.rm_dataset", "workers.rollout.utils"):
    sys.modules[f"verl.{unused}"] = Mock(__spec__=None)
if find_spec("megatron"):
    import verl_megatron_cpu  # noqa: F401
