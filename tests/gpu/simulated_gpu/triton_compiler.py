# SPDX-License-Identifier: Apache-2.0
"""Sends each launch through Triton's real compiler, down to machine code for the simulated GPU."""

import triton
from triton.compiler.errors import CompileTimeAssertionFailure
from triton.runtime.errors import OutOfResources, PTXASError

from simulated_gpu import libraries
from simulated_gpu.counters import gpu

_TENSOR_MEMORY_COLUMNS = 512  # Of Blackwell.
_THREADS_MAX = 1024
_GRID_MAX = 2**31 - 1, 65535, 65535
_reported = set()


def _compile(kernel, grid, args, kwargs):
    """Of a tuned kernel it takes the first configuration that fits. The autotuner, too, passes
    over those that do not."""
    named = dict(zip(kernel.arg_names, args, strict=False))
    if isinstance(kernel, triton.runtime.Heuristics):
        for name, rule in kernel.values.items():
            kwargs = kwargs | {name: rule(named | kwargs)}
        return _compile(kernel.fn, grid, args, kwargs)
    if isinstance(kernel, triton.runtime.Autotuner):
        kernel.nargs = named
        *others, last = kernel.prune_configs(kwargs)
        for config in others:
            try:
                return _compile(kernel.fn, grid, args, kwargs | config.all_kwargs())
            except (OutOfResources, CompileTimeAssertionFailure, PTXASError):
                continue
        return _compile(kernel.fn, grid, args, kwargs | last.all_kwargs())
    built = libraries.real_run(kernel, *args, grid=grid, warmup=True, **kwargs)
    assert built.asm["cubin"]
    _check_resources(built.metadata, grid(named | kwargs) if callable(grid) else grid)
    return built


def _check_resources(needs, blocks):
    for needed, limit, name in (
        (needs.shared, gpu.kind.shared_bytes, "shared memory"),
        (needs.tmem_size or 0, _TENSOR_MEMORY_COLUMNS, "tensor memory"),
        (32 * needs.num_warps, _THREADS_MAX, "threads"),
        *((count, limit, "blocks") for count, limit in zip(blocks, _GRID_MAX, strict=False)),
    ):
        if needed > limit:
            raise OutOfResources(needed, limit, name)


def _launcher(kernel, grid):
    def launch(*args, **kwargs):
        try:
            built = _compile(kernel, grid, args, kwargs)
        except Exception as error:  # Yeto would fall back to another kernel, and hide it.
            raise SystemExit(f"a Triton kernel cannot run on this GPU: {error}") from error
        if built.hash not in _reported:
            _reported.add(built.hash)
            needs = built.metadata
            print(f"compiled {built.name} for sm{needs.target.arch}: {needs.shared} bytes shared")
        libraries.launcher(kernel, grid)(*args, **kwargs)

    return launch


def install():
    triton.KernelInterface.__getitem__ = _launcher
