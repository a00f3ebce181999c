# SPDX-License-Identifier: Apache-2.0
"""The GPU of this machine, and the software that a result on it depends on."""

import platform
from importlib import metadata

_PACKAGES = "torch triton transformers peft liger-kernel fla-core bitsandbytes".split()


def describe_device():
    """`name` is "cpu" and `memory` is 0 without a GPU."""
    import torch

    gpu = torch.cuda.get_device_properties(0) if torch.cuda.is_available() else None
    about = {"name": gpu.name if gpu else "cpu", "memory": gpu.total_memory if gpu else 0}
    about |= {"python": platform.python_version(), "cuda": torch.version.cuda}
    for name in _PACKAGES:
        about[name] = next((one.version for one in metadata.distributions(name=name)), None)
    return about


def gpu_flag(name):
    """The value of --gpu for one device that the driver calls `name`."""
    words = [word for word in name.lower().split() if word not in ("nvidia", "geforce")]
    return f"local:1x{'-'.join(words)}"
