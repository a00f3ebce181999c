# SPDX-License-Identifier: Apache-2.0
"""What every arm does alike inside the process that trains: the memory limit, the wait for its
turn, the profile, and the record of memory and versions."""

from __future__ import annotations

import gzip
import json
import platform
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path

import torch

from bench.gpu.arm import Arm, Result, Signal

_LIBRARIES = (
    "torch", "triton", "transformers", "peft", "liger_kernel", "bitsandbytes", "fla", "trl",
    "unsloth", "unsloth_zoo", "yeto",
)  # fmt: skip
# Parts of the names of GPU kernels.
_ATTENTION = {"cuDNN": "sdpa_sm", "FlashAttention": "flash::", "memory-efficient": "fmha_cutlass"}
_DELTA_RULE = "delta_rule_bwd"
_LISTED_KERNELS = 80
_KEPT_TRACE_BYTES = 100 << 20


def limit_memory(arm: Arm) -> None:
    """Makes PyTorch run out of memory where the job's smaller GPU would."""
    if arm.on_gpu and (limit_gb := arm.job.memory_limit_gb):
        total = torch.cuda.get_device_properties(0).total_memory
        torch.cuda.set_per_process_memory_fraction(min(1.0, limit_gb * 1e9 / total))


def wait_for_turn(arm: Arm) -> None:
    """Returns when this arm has the GPU to itself. A job that is not timed does not need that."""
    if arm.on_gpu:
        torch.cuda.synchronize()
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    if not arm.job.measures_memory:
        arm.send(Signal.READY)
        arm.wait_for(Signal.TIME)


def record_memory_and_versions(arm: Arm, result: Result) -> None:
    if arm.on_gpu:
        result.peak_bytes = torch.cuda.max_memory_allocated()
        result.reserved_bytes = torch.cuda.max_memory_reserved()
    result.versions["python"] = platform.python_version()
    for name in filter(sys.modules.get, _LIBRARIES):
        version = getattr(sys.modules[name], "__version__", None) or metadata.version(name)
        result.versions[name] = str(version)


@contextmanager
def profiled(arm: Arm, result: Result) -> Iterator[None]:
    """Writes ARM.profile.txt and a trace for Perfetto, and notes which kernels ran. Nothing may be
    timed afterwards, because the profiler stays attached to CUDA."""
    kinds = torch.profiler.ProfilerActivity
    with torch.profiler.profile(activities=[kinds.CUDA if arm.on_gpu else kinds.CPU]) as profile:
        yield
        if arm.on_gpu:
            torch.cuda.synchronize()
    path = Path(arm.work, "trace.json")
    profile.export_chrome_trace(str(path))
    trace = path.read_bytes()
    if arm.name == "yeto" and len(trace) < _KEPT_TRACE_BYTES:
        arm.output("trace.json.gz").write_bytes(gzip.compress(trace, 1))
    categories = ("kernel", "gpu_memcpy", "gpu_memset") if arm.on_gpu else ("cpu_op",)
    events = json.loads(trace.decode(errors="replace"), strict=False)["traceEvents"]
    kernels = [
        (one["name"], one["ts"], one["dur"]) for one in events if one.get("cat") in categories
    ]
    arm.output("profile.txt").write_text(_table(kernels))
    if arm.on_gpu and kernels:
        names = " ".join({name for name, _, _ in kernels})
        found = [kind for kind, part in _ATTENTION.items() if part in names]
        result.kernels["attention"] = " and ".join(found) or "unknown"
        if arm.job.is_hybrid:
            result.kernels["delta rule"] = "Triton" if _DELTA_RULE in names else "plain PyTorch"


def _table(kernels: list[tuple[str, float, float]]) -> str:
    """Each kernel has its name, and its start and duration in microseconds."""
    if not kernels:
        return "The profiler saw no kernel.\n"
    calls = Counter(name for name, _, _ in kernels)
    times: Counter[str] = Counter()
    for name, _, duration in kernels:
        times[name] += duration
    span = max(start + duration for _, start, duration in kernels) - min(one[1] for one in kernels)
    lines = [
        f"{len(kernels):,} kernels ran for {times.total() / 1e3:.1f} of {span / 1e3:.1f} ms",
        f"{'ms':>9} {'calls':>7} kernel",
    ]
    for name, duration in times.most_common(_LISTED_KERNELS):
        lines.append(f"{duration / 1e3:9.2f} {calls[name]:7} {name[:240]}")
    return "\n".join(lines) + "\n"
