# SPDX-License-Identifier: Apache-2.0
"""The table of device kinds, and the choice among them."""

from collections.abc import Callable, Mapping
from typing import Any

import torch

from yeto.backends.torch.cpu import Cpu
from yeto.backends.torch.cuda import Cuda
from yeto.backends.torch.device import Device
from yeto.backends.torch.npu import Npu
from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.learner.checks.capabilities import overflows_fp16
from yeto.learner.options import Options

# --device auto takes the first one that is available.
DEVICES: list[Device] = [
    Cuda(),
    Npu(),
    Cpu(),
]
_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
_configs: dict[tuple[str, str | None], Mapping[str, Any]] = {}  # By model and revision.


def device_kind(name: str = "auto") -> Device:
    """The kind with this name, or for auto the best one that this machine has."""
    return next(
        kind for kind in DEVICES if (kind.available() if name == "auto" else kind.name == name)
    )


def kind_of(device: torch.device) -> Device:
    """The kind of a tensor's device. The meta device counts as the host."""
    return device_kind("cpu" if device.type == "meta" else device.type)


def available_kind(name: str) -> Device:
    """As `device_kind`. Raises YetoError if the machine lacks that device."""
    kind = device_kind(name)
    if not kind.available():
        raise YetoError(
            "E_CONFLICT",
            f"--device {kind.name} was given, but PyTorch finds no {kind.name.upper()} device",
            kind.build(),
            f"{kind.no_device_hint()}, or use --device cpu",
        )
    return kind


def check_kernels(options: Options) -> None:
    """Raises YetoError if the device of these options computes wrong results."""
    device, dtype = choose_device(options)
    kind = kind_of(device)
    if problem := kind.kernel_problem(device, dtype):
        raise YetoError(
            "E_NODE_UNFIT",
            f"this {kind.noun} cannot train: {problem}",
            kind.build(),
            "check that the driver and the toolkit match this PyTorch, and run yeto doctor "
            "--self-test",
        )


def choose_device(options: Options) -> tuple[torch.device, torch.dtype]:
    """Device and base precision. Raises YetoError if the machine lacks the requested device."""
    return device_for_model(options.device, options.dtype, lambda: _config_of(options))


def device_for_model(
    device: str, dtype: str, read_config: Callable[[], Mapping[str, Any]]
) -> tuple[torch.device, torch.dtype]:
    """As `named_device`, but auto is float32 instead of an fp16 that the model can overflow.
    `read_config` gives its config.json or model_index.json."""
    chosen, precision = named_device(device, dtype)
    if dtype == "auto" and precision == torch.float16:
        config = read_config()
        if overflows_fp16(str(config.get("model_type") or config.get("_class_name"))):
            return chosen, torch.float32
    return chosen, precision


def _config_of(options: Options) -> Mapping[str, Any]:
    if options.is_diffusion:  # Its task opens the pipeline, and asks `device_for_model` itself.
        return {}
    key = options.model, options.model_revision
    if key not in _configs:
        _configs[key] = open_model(options, fetch_weights=False).config
    return _configs[key]


def named_device(device: str, dtype: str) -> tuple[torch.device, torch.dtype]:
    """As `choose_device`, for values of --device and --dtype."""
    kind = available_kind(device)
    return torch.device(kind.name), kind.default_dtype() if dtype == "auto" else _DTYPES[dtype]
