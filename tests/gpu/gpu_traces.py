# SPDX-License-Identifier: Apache-2.0
"""Traces a trainer on the simulated GPU. As a script it prints one trace:

    python tests/gpu/gpu_traces.py qwen3-8b --gb 40 --training-mode rl --rl-backend verl

Flags that it does not know go to the learner.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from functools import lru_cache
from importlib.metadata import version
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path.append(str(ROOT / "tests"))

from gpu_models import model_folder  # noqa: E402
from shared import engine_envs  # noqa: E402
from shared.fork_server import ForkServer  # noqa: E402

RANKS = 8
TORCH = "2.13.0"
VARIABLES = {
    "TORCHDYNAMO_DISABLE": "1", "HF_DEACTIVATE_ASYNC_LOAD": "1", "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1", "TRITON_INTERPRET": "0",
    "TORCH_DISABLE_NATIVE_JIT": "1",  # A CUDA build would register kernels of Triton.
    "MALLOC_MMAP_THRESHOLD_": str(1 << 20),  # Large host tensors get untouched pages.
}  # fmt: skip


def gpu_variables(more_paths):
    assert version("torch").partition("+")[0] == TORCH, f"the simulated GPU needs PyTorch {TORCH}"
    paths = [HERE, ROOT / "tests", ROOT / "python", *more_paths]
    path = os.pathsep.join(map(str, [*paths, engine_envs.install("kernels")]))
    return VARIABLES | {"PYTHONPATH": path}


@lru_cache(maxsize=4)  # A server ends when it is dropped.
def trace_server(python, ranks, megatron, _thread):
    variables = gpu_variables([engine_envs.install("megatron")] * megatron)
    command = ["env", *map("=".join, variables.items()), python, HERE / "gpu_trainer.py"]
    return ForkServer([*command, str(ranks)], [])


def run_with_gpu(arguments, folder, python=sys.executable, more_paths=()):
    """Runs Python where it can import `simulated_gpu`, without a network. Returns its output."""
    done = subprocess.run(
        [*engine_envs.LOOPBACK_ONLY, python, *map(str, arguments)],
        env={**os.environ, **gpu_variables(more_paths), "YETO_HOME": str(folder)},
        cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert done.returncode == 0, f"exit {done.returncode}\n{done.stdout[-6000:]}"
    return done.stdout


def write_rows(path, pairs=False):
    """Conversations of a few hundred tokens, of which about three quarters have a loss."""
    draw = random.Random(0)

    def turn(role, length):
        return {"role": role, "content": "".join(draw.choices("bcdfgjkqvwxz", k=length))}

    rows = ([turn("user", 100), turn("assistant", draw.randrange(100, 600))] for _ in range(2000))
    rows = ({"messages": row} for row in rows)
    if pairs:  # The most that a pass can hold: both answers nearly fill a sequence.
        rows = (
            {"question": str(n), "chosen": "q" * 2000, "rejected": "z" * 2000} for n in range(200)
        )
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def flag_value(flags, name):
    words = [word for flag in flags for word in str(flag).split("=", 1)]
    return dict(zip(words, words[1:], strict=False)).get(name)


def trace(model, gb, flags, groups=(4, 2, 1024, 8192), ranks=RANKS):
    """{"phases": `Counts` by name, "chosen": the trainer's choices, "log": its output}. An RL round
    has `groups`: prompts, responses to each, and the tokens of a prompt and of a response."""
    backend = flag_value(flags, "--rl-backend")
    framework = backend in engine_envs.FRAMEWORKS
    python = engine_envs.engine_python(backend) if framework else sys.executable
    megatron = flag_value(flags, "--island-backend") == "megatron" and backend != "miles"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        rows = folder / "rows.jsonl", flag_value(flags, "--training-mode") == "dpo"
        data = [] if flag_value(flags, "--data") else ["--data", write_rows(*rows)]
        flags = ["--model", model, *data, "--out-dir=out", "--device=cuda", *flags]
        if data and flag_value(flags, "--training-mode") != "rl":
            flags += ["--grad-accum=4"]  # What a large data set gets.
        request = json.dumps({"bytes": gb * 1e9, "groups": groups})
        server = trace_server(python, ranks, megatron, threading.get_ident())
        log = server.call("write_trace", 1, [*flags, f"--ranks={ranks}"], folder, request)
        return json.loads((folder / "trace.json").read_text()) | {"log": log}


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("model", help="a name in gpu_models.py")
    parser.add_argument("--gb", type=int, default=80)
    parser.add_argument("--ranks", type=int, default=RANKS)
    parser.add_argument("--groups", type=int, nargs=4, default=(4, 2, 1024, 8192))
    asked, flags = parser.parse_known_args()
    model = model_folder(asked.model, ROOT / "build/gpu-models")
    found = trace(model, asked.gb, flags, asked.groups, asked.ranks)
    print(found["chosen"])
    for name, one in found["phases"].items():
        sizes = (f"{key} {one[key] / 1e9:.2f}" for key in ("peak", "resident", "to_host"))
        print(f"{name}: {', '.join(sizes)} GB; {one['tokens']} tokens, mask {one['largest_mask']}")
    for key in ("calls", "syncs", "moved"):
        counter = Counter(found["phases"]["step"][key])
        print(f"step, {key}: {counter.total():,}", counter.most_common(12))


if __name__ == "__main__":
    main()
