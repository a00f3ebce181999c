# SPDX-License-Identifier: Apache-2.0
"""Estimated times on an A100 against sums from its data sheet. test_gpu_device.py starts this."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import simulated_gpu
import torch
from pytest import approx
from simulated_gpu import counted, timeline
from torch import distributed
from torch.nn.attention.varlen import varlen_attn
from torch.utils.checkpoint import checkpoint

FLOPS, FLOAT32_FLOPS, BANDWIDTH = 0.68 * 312e12, 0.68 * 19.5e12, 0.8 * 1555e9
ATTENTION_FLOPS = 0.6 * 312e12
CALL, WAIT = 20e-6, 10e-6


def empty(*shape, dtype=torch.bfloat16):
    return torch.empty(shape, dtype=dtype, device="cuda")


def counts_of(function, *args, **kwargs):
    with counted() as counts:
        function(*args, **kwargs)
    return counts


def device_seconds(function, *args, **kwargs):
    return approx(counts_of(function, *args, **kwargs)["device_seconds"], rel=1e-3)


def check_roofline():
    x, wide = empty(4096, 4096), empty(4096, 4096, dtype=torch.float32)
    assert device_seconds(torch.mm, x, x) == 2 * 4096**3 / FLOPS
    assert device_seconds(torch.mm, x, x, out_dtype=torch.float32) == 2 * 4096**3 / FLOPS
    assert device_seconds(torch.mm, wide, wide) == 2 * 4096**3 / FLOAT32_FLOPS
    assert device_seconds(x.add_, x[0].expand_as(x)) == 2 * x.nbytes / BANDWIDTH
    assert device_seconds(x.zero_) == x.nbytes / BANDWIDTH
    assert device_seconds(x[0].zero_) == 2e-6
    with pytest.raises(RuntimeError, match="dtype|got torch.bfloat16 and torch.float32"):
        x @ wide


def check_attention_counts_only_visible_scores():
    heads = empty(6000, 32, 128)
    ends = torch.tensor([0, 2000, 6000], dtype=torch.int32, device="cuda")
    counts = counts_of(varlen_attn, *[heads] * 3, ends, ends, 4000, 4000, window_size=(-1, 0))
    flops = 4 * 32 * 128 * (2000**2 + 4000**2) / 2
    assert counts["operator_seconds"]["_flash_attention_forward"] == approx(flops / ATTENTION_FLOPS)
    with pytest.raises(RuntimeError, match="at most max_q"):
        varlen_attn(*[heads] * 3, ends, ends, 2000, 2000)


def check_nf4_moves_its_bytes():
    from bitsandbytes import functional

    packed = functional.quantize_4bit(empty(4096, 4096), blocksize=64, quant_type="nf4")
    size = 4096**2 * (0.5 + 4 / 64 + 2)
    assert device_seconds(functional.dequantize_4bit, *packed) == size / BANDWIDTH


def check_the_host_runs_ahead_until_it_waits():
    small, large = empty(1), empty(1 << 28)
    kernel = large.nbytes / BANDWIDTH
    assert counts_of(lambda: [small.zero_() for _ in range(9)])["seconds"] == approx(182e-6)
    counts = counts_of(lambda: (large.zero_(), small.item(), large.zero_()))
    assert counts["seconds"] == approx(2 * (CALL + kernel) + 2e-6 + WAIT)
    for _ in range(1200):
        large.zero_()
    assert timeline.default_stream.time - timeline.host().time == approx(1024 * kernel - CALL)


def check_hidden_loops():
    half = [empty(8, 8) for _ in range(5)]
    wide = [one.float() for one in half]
    for operator, targets, sources, calls in (
        (torch._foreach_copy_, half, wide, 1),
        (torch._foreach_add_, wide, wide, 1),
        (torch._foreach_add_, wide, half, 5),
        (torch._foreach_copy_, half, [one.t() for one in wide], 5),
        (torch._foreach_copy_, [one[:, :4] for one in half], [one[:, :4] for one in wide], 5),
    ):
        assert counts_of(operator, targets, sources)["calls"].total() == calls
    ends = torch.tensor([128, 256, 512], dtype=torch.int32, device="cuda")
    counts = counts_of(torch._grouped_mm, empty(512, 256), empty(3, 256, 256), ends)
    assert (counts["calls"].total(), counts["syncs"].total()) == (3, 1)


def check_only_pinned_copies_run_in_the_background():
    source = empty(10**9, dtype=torch.uint8)
    for is_pinned, seconds in ((False, CALL + 0.1 + WAIT), (True, CALL)):
        target = torch.empty(10**9, dtype=torch.uint8, pin_memory=is_pinned)
        with torch.cuda.Stream() as side:
            assert counts_of(target.copy_, source, non_blocking=True)["seconds"] == approx(seconds)
    with ThreadPoolExecutor(1) as pool:
        copied = pool.submit(side.synchronize)
        assert counts_of(copied.result)["seconds"] == approx(0.04 + WAIT)


def check_races_between_streams():
    x, side = empty(2, 64), torch.cuda.Stream()
    with side:
        x[0].sum()
    x[0].sum()
    x[1].zero_()
    with pytest.raises(RuntimeError, match="may still be reading"):
        x[0].zero_()
    torch.cuda.current_stream().wait_stream(side)
    x[0].zero_()


def check_recomputation_may_run_out_of_memory():
    sizes = iter([1, 10**11])

    def layer(x):
        return (x * empty(next(sizes))[0]).sin()

    out = checkpoint(layer, empty(4).requires_grad_(), use_reentrant=False)
    with pytest.raises(torch.OutOfMemoryError):
        out.sum().backward()


def check_collectives():
    distributed.init_process_group()
    x, on_host = empty(10**8), torch.empty(10**8)
    sent = 7 / 8 * x.nbytes
    assert device_seconds(distributed.all_reduce, x) == 20e-6 + 2 * sent / 230e9
    gather = distributed.all_gather_into_tensor
    assert device_seconds(gather, x, x.chunk(8)[0]) == 20e-6 + sent / 230e9
    assert counts_of(distributed.broadcast, on_host, 0)["seconds"] == approx(20e-6 + 0.2)


def main():
    simulated_gpu.install(40e9)
    for name, check in globals().copy().items():
        if name.startswith("check_"):
            check()
            print(f"passed: {name}")


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main)
