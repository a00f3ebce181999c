# SPDX-License-Identifier: Apache-2.0
"""Measures a function on the device, and estimates its time from the operators that it calls."""

import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from yeto._core import mem
from yeto.backends.torch.devices import kind_of
from yeto.self_test import _costs as costs

_WARMUP_RUNS = 2  # These compile and tune kernels.
_GPU_RUNS = 9
_OTHER_RUNS = 3
_FREE = ("empty", "new_empty", "_unsafe_view", "is_pinned", "record_stream")  # Prefixes.


@dataclass(frozen=True)
class Times:
    """In seconds. None is unknown."""

    measured: float | None = None
    estimated: float | None = None
    estimated_device: float | None = None  # The part in which the GPU works.
    calls: int | None = None


def rates_of(device: torch.device) -> costs.Rates | None:
    """None unless it is an NVIDIA GPU that the planner knows."""
    if device.type != "cuda":
        return None
    properties = torch.cuda.get_device_properties(device)
    peaks = mem.gpu_peaks(properties.name)
    is_known = all(peaks) and hasattr(properties, "clock_rate")
    return costs.Rates.of(properties, *peaks) if is_known else None


def measure(function: Callable[[], object], device: torch.device) -> float:
    """The median seconds of several runs, each on an idle device."""
    for _ in range(_WARMUP_RUNS):
        function()
    runs = _GPU_RUNS if device.type == "cuda" else _OTHER_RUNS
    return statistics.median(_seconds(function, device) for _ in range(runs))


def time_function(function: Callable[[], object], device: torch.device) -> Times:
    """The estimate is that of eager mode."""
    measured = measure(function, device)
    rates = rates_of(device)
    estimate = _Estimate(device, rates)
    with torch.compiler.set_stance("force_eager"), estimate, estimate.with_triton():
        function()
    if rates is None:
        return Times(measured, calls=estimate.calls)
    return Times(measured, estimate.seconds, estimate.device_seconds, estimate.calls)


def _seconds(function: Callable[[], object], device: torch.device) -> float:
    kind = kind_of(device)
    kind.module.synchronize()
    if device.type != "cuda":
        begun = time.perf_counter()
        function()
        kind.module.synchronize()
        return time.perf_counter() - begun
    begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    begin.record()
    function()
    end.record()
    end.synchronize()
    return float(begin.elapsed_time(end) / 1e3)


class _Estimate(TorchDispatchMode):
    """The clocks of one host thread and one stream. Without `rates` it only counts calls."""

    def __init__(self, device: torch.device, rates: costs.Rates | None) -> None:
        super().__init__()
        self._device_type = device.type
        self._rates = rates
        self._host_time = 0.0
        self.seconds = 0.0
        self.device_seconds = 0.0
        self.calls = 0

    def __torch_dispatch__(
        self, operator: Any, _types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = operator(*args, **(kwargs or {}))
        name = operator._opname
        if operator.is_view or name.startswith(_FREE):
            return result
        arguments = costs.named_arguments(operator, args, kwargs or {})
        written = costs.written_tensors(operator, arguments, result)
        tensors = costs.tensors_in(args) + written
        on_host = [one for one in tensors if one.device.type != self._device_type]
        if len(on_host) == len(tensors):
            return result
        if self._rates and on_host and name in ("copy_", "_to_copy"):
            is_pinned = on_host[0].is_pinned()
            self._launch(self._rates.copy_seconds(written[0].nbytes, is_pinned))
            waits = not (is_pinned and arguments.get("non_blocking"))
        else:
            self._compute(costs.operator_cost(name, args, arguments, written))
            waits = name in costs.WAITING
        if waits:
            self.seconds += costs.WAIT_SECONDS
            self._host_time = self.seconds
        return result

    @contextmanager
    def with_triton(self) -> Iterator[None]:
        """Triton's launches do not pass through PyTorch's dispatcher."""
        if (triton := sys.modules.get("triton")) is None:
            yield
            return
        launch = triton.JITFunction.run

        def run(kernel: Any, *args: Any, **kwargs: Any) -> Any:
            arguments = dict(zip(kernel.arg_names, args, strict=False), **kwargs)
            self._compute(costs.triton_cost(kernel, arguments))
            return launch(kernel, *args, **kwargs)

        with patch.object(triton.JITFunction, "run", run):
            yield

    def _compute(self, cost: costs.Cost) -> None:
        self._launch(self._rates.seconds(cost) if self._rates else 0.0)

    def _launch(self, seconds: float) -> None:
        self.calls += 1
        self._host_time += costs.CALL_SECONDS
        self.seconds = max(self.seconds, self._host_time) + seconds
        self.device_seconds += seconds
