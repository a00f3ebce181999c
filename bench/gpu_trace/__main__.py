# SPDX-License-Identifier: Apache-2.0
"""Counts and estimated times on the simulated GPU. None of them was measured on a real GPU.

    python -m bench.gpu_trace [--only PART]

planner   planned over traced tensor memory, over the matrix of tests/gpu/gpu_matrix.py.
sft       a LoRA step of Qwen3-8B on 2,048 tokens in bf16, over TRL's SFTTrainer with Liger. Both
          run without activation checkpointing, as Yeto plans it for 40 GB, and then with it.
backends  one LoRA pass of Qwen3-8B on 9,216 tokens: the worse of Miles and verl over native.
group     computed over distinct tokens, for eight responses of 100 tokens to a prompt of 1,000.
calls     operator calls of one eager LoRA pass of Qwen3.5-9B on 2,048 tokens, with its update.
speed     the median step of Qwen3-8B LoRA on long rows with default flags, against TRL's best on
          the same examples: on one H100, and without a goal on one RTX 4090. Both train a float32
          adapter. A third figure, the lower of the two GPUs, lets TRL keep its adapter and moments
          in bf16, which rounds updates.
longest   the longest row that `yeto shape` accepts on H100s of AWS, for models without their
          context limit, confirmed by a trace: Qwen3.5-9B LoRA and Llama 70B QLoRA on one GPU, and
          full Llama 8B on eight. `--seq-len` ends at 1,048,576.
video     Wan 2.2 A14B in bf16 on a clip of 81 frames, with default flags: the peak of tensors at
          832 x 480 on an RTX 4090 with 96 GiB of host memory, and at 1280 x 720 on an H100 with
          200 GiB. Also the first job's step over one that recomputes all blocks too but offloads
          nothing, on an RTX 4090 that is given enough memory.

default_time   the default's median step over the best that pass_search.py finds, in the worst job.
planner_speed  tokens/s of `yeto shape` over those of the traced median step, on five GPUs.
exchange_wait  the share of the time in which the GPU waits for exchanges and snapshots.
long_speed     tokens/s of Qwen3.5-9B LoRA on eight H100s, for 128 rows of 30,000 to 100,000 tokens,
               over those with --context-parallel 1. Also the plans of both over their traces.

published_error  the planner's median relative error on the published measurements of real GPUs
                 that its constants were not fitted to. It needs no simulated GPU.
"""

import argparse
import json
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench.figures import Figure, print_figure
from bench.rivals import BUILD, TRL, python_with

sys.path.append(str(BUILD.parent / "tests/gpu"))

import gpu_matrix  # noqa: E402
import gpu_traces  # noqa: E402
from gpu_models import model_folder  # noqa: E402

from bench.gpu_trace.estimates import (  # noqa: E402
    calls,
    default_time,
    planner_speed,
    published_error,
    speed,
)
from bench.gpu_trace.exchange_wait import exchange_wait  # noqa: E402
from bench.gpu_trace.long_speed import long_speed  # noqa: E402
from bench.gpu_trace.longest import longest  # noqa: E402
from bench.gpu_trace.video import video  # noqa: E402


def report(name: str, value: float, of: str, **bound: float) -> None:
    print_figure(Figure(f"gpu_trace/{name}", f"x {of}, simulated count", **bound), [value])


def total(counts: dict[str, Any], key: str) -> int:
    return int(sum(counts[key].values()))


def planner(folder: Path) -> None:
    ratios = []
    for case in gpu_matrix.CASES:
        gpu_matrix.prepare(case, folder)
    with ThreadPoolExecutor(2) as pool:
        for result in pool.map(lambda case: gpu_matrix.run(case, folder), gpu_matrix.CASES):
            print(result, flush=True)
            ratios += [result.ratio] if result.trace else []
    report("planner_low", min(ratios), "traced memory", goal=gpu_matrix.RATIO_MIN)
    report("planner_high", max(ratios), "traced memory", limit=gpu_matrix.RATIO_MAX)


def sft(folder: Path) -> None:
    model, python = model_folder("qwen3-8b", folder), python_with("trl", [TRL])
    for mode in ("off", "on"):
        flags = ["--micro-batch-size=1", f"--gradient-checkpointing={mode}"]
        ours = gpu_traces.trace(model, 80, flags, ranks=1)["phases"]["step"]
        line = [
            Path(__file__).with_name("trl_arm.py"),
            model,
            ours["tokens"],
            ours["targets"],
            mode,
        ]
        theirs = json.loads(gpu_traces.run_with_gpu(line, folder, python).splitlines()[-1])
        for name, one in (("Yeto", ours), ("TRL", theirs)):
            sizes = f"peak {one['peak'] / 1e9:.1f} GB, moved {total(one, 'moved') / 1e9:.0f} GB"
            print(f"{name}, checkpointing {mode}: {sizes}, {total(one, 'calls')} calls")
        memory, moved = ours["peak"] / theirs["peak"], total(ours, "moved") / total(theirs, "moved")
        suffix = "_checkpointing" * (mode == "on")
        bounds = {} if mode == "on" else {"limit": 0.9}
        report(f"sft_memory{suffix}", memory, "TRL with Liger", **bounds)
        report(f"sft_traffic{suffix}", moved, "TRL with Liger", limit=1.0)


def backends(folder: Path) -> None:
    calls, peaks = [], []
    for name in ("native", "miles", "verl"):
        case = gpu_matrix.Case("qwen3-8b", 40, f"{gpu_matrix.LONG_RL} --rl-backend={name}")
        step = gpu_matrix.run(case, folder).trace["phases"]["step"]
        calls.append(total(step, "calls"))
        peaks.append(step["peak"])
        print(f"{name}: {peaks[-1] / 1e9:.1f} GB, {calls[-1]} calls, {total(step, 'syncs')} syncs")
    report("backend_calls", max(calls[1:]) / calls[0], "native", limit=1.3)
    report("backend_memory", max(peaks[1:]) / peaks[0], "native", limit=1.2)


def group(folder: Path) -> None:
    flags = ["--training-mode=rl", "--rl-backend=native"]
    groups = gpu_traces.RANKS, 8, 1000, 100  # One for each rank.
    step = gpu_traces.trace(model_folder("qwen3-8b", folder), 40, flags, groups)["phases"]["step"]
    # The last token of a response is only a target.
    report("group_tokens", step["tokens"] / (1000 + 8 * 99), "distinct tokens", limit=1.2)


def main() -> None:
    counted = planner, sft, backends, group, calls, longest, video
    estimated = speed, default_time, planner_speed, exchange_wait, long_speed, published_error
    parts = {part.__name__: part for part in (*counted, *estimated)}
    parser = argparse.ArgumentParser(prog="bench.gpu_trace", description=__doc__)
    parser.add_argument("--only", choices=parts)
    only = parser.parse_args().only
    with tempfile.TemporaryDirectory() as folder:
        for name in [only] if only else parts:
            parts[name](Path(folder))


if __name__ == "__main__":
    main()
