# SPDX-License-Identifier: Apache-2.0
"""The device's memory, and what is counted while it works."""

import sys
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import torch
from shared.host_device import HostDevice

from simulated_gpu import stream_order, timeline

_NOT_PLACES = ("torch.", "simulated_gpu", "shared.host_device", "triton.")
_places = {}  # By code object. It is "" for the code of the modules above.


class _Gpu(HostDevice):
    kind = rates = None  # A `GpuKind` and its `Rates`.

    def _set_size(self, address, size):
        super()._set_size(address, size)
        stream_order.forget(address)


gpu = _Gpu("cuda", dlpack_type=2, total=0)


@dataclass
class Counts:
    calls: Counter = field(default_factory=Counter)  # By operator, without views and allocations.
    syncs: Counter = field(default_factory=Counter)  # Waits for the device, by file and line.
    moved: Counter = field(default_factory=Counter)  # Bytes of operands and results, by operator.
    to_device: int = 0  # Bytes.
    to_host: int = 0
    largest_mask: int = 0  # Entries of the largest attention mask.
    tokens: int = 0  # Rows that were looked up in embeddings.
    peak: int = 0  # Bytes of tensors.
    resident: int = 0  # The same at the end.
    sync_layers: dict = field(default_factory=dict)  # The decoder layers in which a line waited.
    collectives: list = field(default_factory=list)  # What all ranks must call, in order.
    seconds: float = 0  # Estimated, until this thread and the default stream have finished.
    host_seconds: float = 0  # The part in which this thread worked.
    device_seconds: float = 0  # The part in which the default stream worked.
    operator_seconds: Counter = field(default_factory=Counter)  # Device time on all streams.
    place_seconds: Counter = field(default_factory=Counter)  # The same by calling function.
    place_calls: Counter = field(default_factory=Counter)


counts = Counts()


@contextmanager
def counted():
    """Gives a dict that gets the `Counts` of the block when it ends."""
    counts.__init__()
    gpu.peak, result = gpu.used, {}
    host, stream = timeline.host(), timeline.default_stream
    host.wait_until(stream.time)
    begin, host_before, device_before = host.time, host.busy, stream.busy
    yield result
    counts.seconds = max(host.time, stream.time) - begin
    counts.host_seconds = host.busy - host_before
    counts.device_seconds = stream.busy - device_before
    result.update(vars(counts), peak=gpu.peak, resident=gpu.used)
    counts.__init__()


def _place():
    """The function that calls an operator, or PyTorch's own node in a backward pass."""
    frame = sys._getframe(2)
    while frame:
        code = frame.f_code
        if (place := _places.get(code)) is None:
            module = frame.f_globals.get("__name__", "")
            place = f"{module.rpartition('.')[2]}.{code.co_qualname}"
            place = _places[code] = "" if module.startswith(_NOT_PLACES) else place
        if place:
            return place
        if code.co_name == "_engine_run_backward" and (node := torch._C._current_autograd_node()):
            return node.name()
        frame = frame.f_back
    return "unknown"


def count_call(name, cost, read=(), written=(), seconds=None):
    """Launches a kernel on the current stream. Its time follows from `cost`, unless it is given."""
    seconds = seconds or gpu.rates.seconds(cost)
    stream, place = timeline.current_stream(), _place()
    stream.launch(seconds)
    stream_order.use(name, stream, read, writes=False)
    stream_order.use(name, stream, written, writes=True)
    counts.calls[name] += 1
    counts.moved[name] += cost.bytes
    counts.operator_seconds[name] += seconds
    counts.place_calls[place] += 1
    counts.place_seconds[place] += seconds


def _is_layer(frame):
    name = f"{frame.f_globals['__name__']}.{frame.f_code.co_qualname}"
    return name.endswith(("DecoderLayer.forward", "decoder.block.forward"))


def count_sync(whole_device=False):
    if whole_device:
        timeline.synchronize_device()
    else:
        timeline.current_stream().synchronize()
    frame = sys._getframe(1)
    while frame.f_globals["__name__"].startswith(("torch", "simulated_gpu")):
        frame = frame.f_back
    line = f"{Path(*Path(frame.f_code.co_filename).parts[-2:])}:{frame.f_lineno}"
    counts.syncs[line] += 1
    while frame and not _is_layer(frame):
        frame = frame.f_back
    if frame:
        counts.sync_layers.setdefault(line, []).append(
            id(frame.f_locals[frame.f_code.co_varnames[0]])
        )
