# SPDX-License-Identifier: Apache-2.0
"""The parts that use estimated times. __main__.py describes them."""

import json
from functools import cache
from pathlib import Path
from typing import Any

from gpu_models import model_folder
from gpu_traces import describe, run_with_gpu, trace

from bench.figures import Figure, print_figure
from bench.rivals import TRL, python_with

HERE = Path(__file__).parent


def report(name: str, value: float, unit: str, **bound: float) -> None:
    print_figure(Figure(f"gpu_trace/{name}", f"{unit}, estimate", **bound), [value])


def run_search(arguments: list[Any], folder: Path, prefix: str, **more: Any) -> Any:
    """Shows the program's lines that begin with `prefix`, and returns its last one as JSON."""
    *lines, last = run_with_gpu(arguments, folder, **more).splitlines()
    print("\n".join(line for line in lines if line.startswith(prefix)), flush=True)
    return json.loads(last)


@cache
def median_step(model: Path, gpu: str, rows: str, ranks: int, flags: str) -> dict[str, Any]:
    found = trace(model, None, flags.split(), ranks=ranks, gpu=gpu, rows=rows, second_rank=False)
    return dict(found["phases"]["real steps"])


def calls(folder: Path) -> None:
    flags = ["--micro-batch-size=1", "--gradient-checkpointing=off"]
    found = trace(model_folder("qwen3.5-9b", folder), None, flags, ranks=1, gpu="h100")
    step = found["phases"]["step"]
    print(describe(step))
    report("calls", sum(step["calls"].values()), "calls", limit=4000)


def speed(folder: Path) -> None:
    model, python = model_folder("qwen3-8b", folder), python_with("trl", [TRL])
    ratios: dict[str, list[float]] = {"float32": [], "bf16": []}
    for gpu in ("rtx-4090", "h100"):
        ours = median_step(model, gpu, "long", 1, "")
        print(f"Yeto on {gpu}, {len(ours['examples'])} examples: {describe(ours)}", flush=True)
        line = [HERE / "trl_search.py", model, gpu, json.dumps(ours["examples"])]
        for adapter, theirs in run_search(line, folder, "TRL, ", python=python).items():
            assert theirs["tokens"] == ours["island_tokens"]
            ratios[adapter].append(theirs["seconds"] / ours["seconds"])
    report("speed", min(ratios["float32"]), "x TRL with Liger and packing", goal=1.4)
    report("speed_bf16_adapter", min(ratios["bf16"]), "x the same with a bf16 adapter")
