# SPDX-License-Identifier: Apache-2.0
"""The self-test of the MLX backend, which needs no PyTorch. It prints each finding as a line of
JSON for `yeto doctor`.

Each case takes a training step with the learner's trainer. The NumPy reference gives the loss in
float64, and by finite differences the gradient along some random directions.
"""

import json
import os
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, redirect_stdout
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np

from yeto.backends.mlx.adapter import tensor_name
from yeto.backends.mlx.device import has_gpu
from yeto.backends.mlx.reference import Reference, softmax
from yeto.backends.mlx.start_check import StoredWeights
from yeto.backends.mlx.trainer import MlxTrainer
from yeto.backends.pretrained import quiet_libraries
from yeto.errors import YetoError, first_line
from yeto.learner.batches import Step
from yeto.learner.options import Options, parse
from yeto.learner.ranks import Ranks
from yeto.self_test.mlx_inputs import write_model, write_rows

MODELS: dict[str, dict[str, Any]] = {
    "llama": {
        "tie_word_embeddings": True,
        "rope_parameters": dict(
            rope_type="llama3", rope_theta=5e5, factor=8.0, low_freq_factor=1.0,
            high_freq_factor=4.0, original_max_position_embeddings=64,
        ),
    },
    "mistral": {"sliding_window": 16},
    "phi3": {},
    "qwen2": {},
    "qwen3": {},
    "qwen3_moe": {"num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 64},
}  # fmt: skip
_LONG = "MLX long rows"  # They need no mask, and so take another attention kernel.
# The model and the learner's flags of each case.
CASES = {
    "MLX fp32": ("llama", "--dtype fp32 --packing off"),
    "MLX bf16": ("llama", "--dtype bf16"),
    _LONG: ("llama", "--dtype bf16 --seq-len 160"),
    "MLX gradient checkpointing": ("qwen3", "--dtype fp32 --gradient-checkpointing on"),
    "MLX sliding window": ("mistral", "--dtype fp32"),
    "MLX fused projections": ("phi3", "--dtype fp32"),
    "MLX experts": ("qwen3_moe", "--dtype fp32"),
    "MLX NF4": ("qwen2", "--dtype fp32 --base-quantization nf4"),
    "MLX NF4, bf16": ("qwen3", "--dtype bf16 --base-quantization nf4"),
}
# A step of SGD at rate 1 without clipping moves the values by exactly the gradient.
_FLAGS = "--island-backend=mlx --optimizer=sgd --clip=1e9 --seq-len=128 --lora-r=8"
_LIMITS = {"fp32": (1e-5, 1e-3), "bf16": (5e-3, 1e-1)}  # of loss and gradient, relative
_DIRECTIONS = 4
_DISTANCE = 1e-7


def write_inputs(folder: Path) -> None:
    for model_type, changes in MODELS.items():
        write_model(folder / model_type, model_type, **changes)
    write_rows(folder / "rows.jsonl", [(4 + n % 7, 5 + n * 7 % 23) for n in range(16)])
    write_rows(folder / "long.jsonl", [(20, 120)] * 2)


def run_case(name: str, folder: Path) -> dict[str, str]:
    """The finding of a case. `folder` has the inputs."""
    model, flags = CASES[name]
    rows = folder / ("long.jsonl" if name == _LONG else "rows.jsonl")
    line = [f"--model={folder / model}", f"--data={rows}", f"--out-dir={folder}"]
    options = parse([*line, "--global-batch-size=2", *_FLAGS.split(), *flags.split()])
    try:
        errors = _errors(options)
    except YetoError as error:
        return _finding(name, "bad", error.what, error.hint)
    except Exception as error:  # any failure of this path is its verdict
        traceback.print_exception(error)
        found = f"{type(error).__name__}: {first_line(error)}"
        return _finding(name, "bad", found, "python -m yeto.self_test.mlx")
    parts, passed = [], True
    for what, size, limit in zip(("loss", "gradient"), errors, _LIMITS[options.dtype], strict=True):
        parts.append(f"{what} {size:.1e}" + ("" if size <= limit else f" (limit {limit:.0e})"))
        passed = passed and size <= limit  # False for NaN
    return _finding(name, "ok" if passed else "bad", f"{options.dtype} error: {', '.join(parts)}")


def _finding(check: str, verdict: str, found: str, command: str = "") -> dict[str, str]:
    return {"check": check, "verdict": verdict, "found": found, "next": command}


def _errors(options: Options) -> tuple[float, float]:
    """The relative errors of the loss and of the gradient."""
    MlxTrainer.import_libraries(options)
    trainer = MlxTrainer(options, Ranks())
    trainer.prepare(lambda _: None)
    values, draw = trainer.engine.adapter.values, np.random.default_rng(0)
    values[...] = draw.normal(0, 0.03, values.shape)  # With B at zero, A would have no gradient.
    before = values.astype(np.float64)
    with closing(trainer.data.feed((0, 1), None)) as feed:
        step = feed.next()
    assert step is not None
    result = trainer.step(step, 1.0)
    gradient, loss_at = before - values, _reference_loss(trainer, options, step)
    loss, directions = loss_at(before), draw.standard_normal((_DIRECTIONS, len(values)))
    slopes = [(loss_at(before + _DISTANCE * one) - loss) / _DISTANCE for one in directions]
    # Along a standard normal direction, a vector's component is on average as large as the vector.
    error = np.sqrt(np.mean((directions @ gradient - slopes) ** 2)) / np.linalg.norm(gradient)
    return abs(result.loss / loss - 1), float(error)


def _reference_loss(
    trainer: MlxTrainer, options: Options, step: Step
) -> Callable[[np.ndarray], float]:
    """The step's loss as a function of the adapter's values. Each row is computed alone."""
    model, base = trainer.engine.model, trainer.base
    frozen = cache(StoredWeights(base, options, model.dtype).read)

    def loss_at(values: np.ndarray) -> float:
        factors = model.adapter.named(values)

        @cache
        def read(name: str) -> np.ndarray:
            a, b = (factors.get(tensor_name(name.removesuffix(".weight"), one)) for one in "AB")
            change = 0 if a is None else options.lora_alpha / options.lora_r * (b @ a)
            return np.asarray(frozen(name).astype(np.float64) + change)

        reference, total = Reference(model.config, base.tensors, read), 0.0
        for one in step.bins:
            for begin, end in pairwise(one.cu_seqlens):
                hidden = read("model.embed_tokens.weight")[one.ids[begin : end - 1]]
                for index in range(model.config.num_hidden_layers):
                    hidden = reference.block(index, hidden)
                shares = softmax(reference.norm("model.norm", hidden) @ read(reference.head).T)
                chosen = shares[np.arange(len(shares)), one.ids[begin + 1 : end]]
                total -= np.log(chosen) @ one.weights[begin + 1 : end]
        return total / step.work.weight

    return loss_at


def run_all(folder: Path) -> Iterator[dict[str, str]]:
    name = mx.device_info().get("device_name", "Apple GPU") if has_gpu() else "CPU"
    if sys.platform == "darwin" and (problem := MlxTrainer.device_problem("auto", 1)):
        yield _finding("MLX device", "bad", f"{problem}; the cases below ran on the CPU")
    else:
        yield _finding("MLX device", "ok", f"{name}, MLX {mx.__version__}")
    write_inputs(folder)
    for case in CASES:
        yield run_case(case, folder)


def main() -> None:
    quiet_libraries()
    findings = sys.stdout
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the folder is removed
    with redirect_stdout(sys.stderr), tempfile.TemporaryDirectory(prefix="yeto-self-test-") as home:
        os.environ["YETO_HOME"] = home  # for the token cache
        for finding in run_all(Path(home)):
            print(json.dumps(finding), file=findings, flush=True)


if __name__ == "__main__":
    main()
