# SPDX-License-Identifier: Apache-2.0
"""`yeto merge` beside PEFT's merge_and_unload with save_pretrained, and beside a plain copy.

    make bench BENCH=merge_model
    scripts/bench merge_model -- [--runs 3] [--only 135m]

Two models in bf16: the demo's of 135M parameters, and a random one of 1.5B in three files.
The adapter is LoRA of rank 16 on all linear layers. Each side is a process of its own, and runs
alternate after one that is not counted. PEFT's time begins after its imports and ends when the
files are written; those of Yeto and of the copy are whole processes that sync them to the disk.
Memory is the largest resident size of the process. Models and results lie in build/bench-merge.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from bench.figures import Figure, print_figure
from scripts import demo_model

ROOT = Path(__file__).resolve().parent.parent.parent
FOLDER = ROOT / "build" / "bench-merge"
SHARD_BYTES = 1_100_000_000
BLOCK = 1 << 24  # random values, over and over

# A small parent: what a process had before it became another program counts as its memory.
CHILD = """
import resource, subprocess, sys, time
begin = time.perf_counter()
code = subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL).returncode
seconds = time.perf_counter() - begin
print(code, seconds, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024)
"""
PEFT = """
import resource, sys, time
import torch, transformers, peft, transformers.models.auto.modeling_auto
from transformers import AutoModelForCausalLM
transformers.utils.logging.disable_progress_bar()
base, adapter, out = sys.argv[1:]
begin = time.perf_counter()
model = AutoModelForCausalLM.from_pretrained(base, dtype="auto")
model = peft.PeftModel.from_pretrained(model, adapter)
model.merge_and_unload().save_pretrained(out, max_shard_size="5GB")
seconds = time.perf_counter() - begin
print(0, seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024)
"""
COPY = """
import os, sys
source, target = sys.argv[1:]
os.mkdir(target)
buffer = bytearray(1 << 20)
for name in os.listdir(source):
    if name.endswith(".safetensors"):
        with open(f"{source}/{name}", "rb", 0) as a, open(f"{target}/{name}", "wb", 0) as b:
            while count := a.readinto(buffer):
                b.write(memoryview(buffer)[:count])
            os.fsync(b.fileno())
"""


def parameters_of(model: Any) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape) for name, tensor in model.state_dict().items()}


def random_tensor(shape: tuple[int, ...], dtype: torch.dtype, scale: float) -> torch.Tensor:
    count = torch.Size(shape).numel()
    generator = torch.Generator().manual_seed(count)
    block = scale * torch.randn(min(BLOCK, count), generator=generator)
    return block.to(dtype).repeat(-(-count // len(block)))[:count].reshape(shape)


def large_model(folder: Path) -> Path:
    """A random model with the shapes of Qwen2.5-1.5B, in files of about a gigabyte."""
    from safetensors.torch import save_file
    from transformers import AutoConfig, AutoModelForCausalLM

    if (folder / "model.safetensors.index.json").exists():
        return folder
    folder.mkdir(parents=True, exist_ok=True)
    config = AutoConfig.for_model(
        "qwen2", hidden_size=1536, intermediate_size=8960, num_hidden_layers=28,
        num_attention_heads=12, num_key_value_heads=2, vocab_size=151936,
        tie_word_embeddings=True, dtype="bfloat16",
    )  # fmt: skip
    with torch.device("meta"):
        shapes = parameters_of(AutoModelForCausalLM.from_config(config))
    shapes.pop("lm_head.weight")
    shards: list[dict[str, torch.Tensor]] = [{}]
    for name, shape in shapes.items():
        if sum(t.nbytes for t in shards[-1].values()) > SHARD_BYTES:
            shards.append({})
        shards[-1][name] = random_tensor(shape, torch.bfloat16, 0.02)
    weight_map = {}
    for i, shard in enumerate(shards, 1):
        file = f"model-{i:05}-of-{len(shards):05}.safetensors"
        save_file(shard, folder / file, {"format": "pt"})
        weight_map |= dict.fromkeys(shard, file)
    config.save_pretrained(folder)
    index = {"metadata": {}, "weight_map": weight_map}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    return folder


def make_adapter(base: Path, folder: Path) -> Path:
    from peft import LoraConfig
    from safetensors.torch import save_file
    from transformers import AutoConfig, AutoModelForCausalLM

    with torch.device("meta"):
        shapes = parameters_of(AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(base)))
    tensors = {}
    for name, shape in shapes.items():
        if name.endswith("_proj.weight"):
            module = f"base_model.model.{name.removesuffix('.weight')}"
            tensors[f"{module}.lora_A.weight"] = random_tensor((16, shape[1]), torch.float32, 0.02)
            tensors[f"{module}.lora_B.weight"] = random_tensor((shape[0], 16), torch.float32, 0.02)
    targets = sorted({name.split(".")[-2] for name in shapes if name.endswith("_proj.weight")})
    LoraConfig(
        r=16, lora_alpha=32, target_modules=targets, task_type="CAUSAL_LM",
        base_model_name_or_path=str(base),
    ).save_pretrained(folder)  # fmt: skip
    save_file(tensors, folder / "adapter_model.safetensors", {"format": "pt"})
    return folder


def run(command: list[str]) -> tuple[float, float]:
    """Seconds and bytes of memory, as the command says."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    words = done.stdout.split()
    if done.returncode != 0 or words[:1] != ["0"]:
        raise SystemExit(f"merge_model: {command[3:]} failed\n{done.stdout}{done.stderr}")
    return float(words[1]), float(words[2])


def measure(name: str, base: Path, runs: int) -> None:
    adapter, out = make_adapter(base, FOLDER / f"adapter-{name}"), FOLDER / "out"
    python = [sys.executable, "-S", "-c", CHILD]
    program = [os.environ["YETO_BIN"], "merge", "--base", str(base), "--adapter", str(adapter)]
    sides: dict[str, Callable[[], list[str]]] = {
        "yeto": lambda: [*python, *program, "--out", str(out)],
        "copy": lambda: [*python, sys.executable, "-S", "-c", COPY, str(base), str(out)],
        "peft": lambda: [sys.executable, "-c", PEFT, str(base), str(adapter), str(out)],
    }
    found: dict[str, list[tuple[float, float]]] = {side: [] for side in sides}
    for turn in range(runs + 1):
        for side, command in sides.items():
            shutil.rmtree(out, ignore_errors=True)
            os.sync()  # nobody waits for what another has written
            result = run(command())
            if turn > 0:
                found[side].append(result)
    shutil.rmtree(out, ignore_errors=True)
    for side, results in found.items():
        told = ", ".join(f"{seconds:.2f} s {memory / 1e6:.0f} MB" for seconds, memory in results)
        print(f"  {name} {side}: {told}", flush=True)
    pairs = list(zip(found["yeto"], found["copy"], found["peft"], strict=True))
    speed = Figure(f"merge_model/speed_{name}", "x PEFT")
    memory = Figure(f"merge_model/memory_{name}", "x PEFT", limit=0.25, aim=0.1)
    copy = Figure(f"merge_model/copy_{name}", "x plain copy")
    print_figure(speed, [peft[0] / yeto[0] for yeto, _, peft in pairs])
    print_figure(memory, [yeto[1] / peft[1] for yeto, _, peft in pairs])
    print_figure(copy, [plain[0] / yeto[0] for yeto, plain, _ in pairs])


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench.merge_model", description="Merges beside PEFT.")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", choices=["135m", "1500m"])
    options = parser.parse_args()
    if options.only != "1500m":
        measure("135m", demo_model.fetch(), options.runs)
    if options.only != "135m":
        measure("1500m", large_model(FOLDER / "model-1500m"), options.runs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
