# SPDX-License-Identifier: Apache-2.0
"""One machine of test_kernel_cache.py: restores kernels, runs the real compilers, saves what they
made, and prints what they had to do. Its arguments are the folders of cache and archives."""

import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

CACHE, ARCHIVES = map(Path, sys.argv[1:])
os.environ |= {
    "TRITON_CACHE_DIR": str(CACHE / "triton"),
    "TRITON_CACHE_AUTOTUNING": "1",
    "TORCHINDUCTOR_CACHE_DIR": str(CACHE / "inductor"),
    "TORCHINDUCTOR_COMPILE_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "0",
}

import torch  # noqa: E402
import triton  # noqa: E402
import triton.language as tl  # noqa: E402
from torch._dynamo.utils import counters  # noqa: E402
from triton.backends.compiler import GPUTarget  # noqa: E402

from yeto.learner.process.kernel_cache import KernelCache  # noqa: E402

work = {"compiled": 0, "timed": 0}


def benchmark(call, quantiles):
    call()
    work["timed"] += 1
    return [1 / work["timed"]] * len(quantiles)  # The last one wins.


def count_compilation(cache_hit, **_):
    work["compiled"] += not cache_hit


@triton.autotune([triton.Config({"tile": n}) for n in (32, 64)], ["size"], do_bench=benchmark)
@triton.jit
def clear(out, size, tile: tl.constexpr):
    tl.store(out + tl.arange(0, tile), 0.0, tl.arange(0, tile) < size)


kernels = KernelCache(CACHE, ARCHIVES)
kernels.restore()
torch._inductor.config.cpp.vec_isa_ok = False  # Probing the CPU takes several C++ compilations.
assert torch.compile(lambda x: x @ x)(torch.ones(4, 4)).sum() == 64
work["graphs"] = counters["inductor"]["fxgraph_cache_miss"]
driver = SimpleNamespace(
    get_current_target=lambda: GPUTarget("cuda", 80, 32),
    get_current_device=lambda: 0,
    get_current_stream=lambda _: 0,
)
triton.runtime.driver.set_active(driver)
triton.knobs.compilation.listener = count_compilation
assert clear.run(torch.ones(20), 20, grid=(1,), warmup=True).kernel.startswith(b"\x7fELF")
kernels.save()
print(json.dumps(work | clear.best_config.kwargs))
