# SPDX-License-Identifier: Apache-2.0
"""The table of device kinds, and the choice among them."""

import torch

from yeto.backends.torch.cpu import Cpu
from yeto.backends.torch.cuda import Cuda
from yeto.backends.torch.device import Device
from yeto.errors import YetoError
from yeto.learner.options import Options

# --device auto takes the first one that is available.
DEVICES: list[Device] = [
    Cuda(),
    Cpu(),
]
_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


def device_kind(name: str = "auto") -> Device:
    """The kind with this name, or for auto the best one that this machine has."""
    return next(
        kind for kind in DEVICES if (kind.available() if name == "auto" else kind.name == name)
    )


def choose_device(options: Options) -> tuple[torch.device, torch.dtype]:
    """Device and base precision. Raises YetoError if the machine lacks the requested device."""
    return named_device(options.device, options.dtype)


def named_device(device: str, dtype: str) -> tuple[torch.device, torch.dtype]:
    """As `choose_device`, for values of --device and --dtype."""
    kind = device_kind(device)
    if not kind.available():
        raise YetoError(
            "E_CONFLICT",
            f"--device {kind.name} was given, but PyTorch finds no {kind.name.upper()} device",
            kind.build(),
            f"check {kind.probe_command} and install a build of PyTorch for this device, or use "
            "--device cpu",
        )
    return torch.device(kind.name), kind.default_dtype() if dtype == "auto" else _DTYPES[dtype]
