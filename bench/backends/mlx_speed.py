# SPDX-License-Identifier: Apache-2.0
"""Tokens per second through Yeto's learner with the MLX backend, against a bare mlx-lm loop.

All rows have one length and only their first token has no loss, so packing and loss masks give
Yeto no advantage. The arms take turns step by step in one process. Yeto's time runs from the start
of one step to that of the next, so it includes the data, the metrics and the log.
"""

import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import mlx.core as mx
import numpy as np
from mlx import nn, optimizers
from mlx_lm.tuner.trainer import default_loss
from mlx_lm.tuner.utils import linear_to_lora_layers
from mlx_lm.utils import load_model

from bench.figures import Figure, print_figure
from yeto.backends.mlx.device import has_gpu
from yeto.backends.mlx.trainer import MlxTrainer
from yeto.learner.batches import Step
from yeto.learner.cli import main as run_learner
from yeto.learner.trainer import StepResult
from yeto.self_test.mlx_inputs import write_model, write_rows

ROW_TOKENS, ROWS_PER_STEP, STEPS, WARM_STEPS = 128, 2, 12, 2
RANK, ALPHA, RATE = 16, 32, 3e-4
# MLX's Linux build multiplies about a thousand times slower than an Apple GPU.
CPU_MODEL = dict(intermediate_size=384, vocab_size=1024)
GPU_MODEL = dict(
    hidden_size=1024, intermediate_size=3072, num_hidden_layers=16, num_attention_heads=16,
    num_key_value_heads=8, vocab_size=32000,
)  # fmt: skip


def bare_loop(folder: Path) -> Callable[[np.ndarray], float]:
    """The compiled step of mlx-lm's own trainer, with the adapter and precision of the learner."""
    model, _ = load_model(folder)
    model.set_dtype(mx.bfloat16 if has_gpu() else mx.float32)
    model.freeze()
    lora = {"rank": RANK, "scale": ALPHA / RANK, "dropout": 0.0}
    linear_to_lora_layers(model, len(model.layers), lora)
    optimizer = optimizers.AdamW(RATE, weight_decay=0.0, bias_correction=True)
    optimizer.init(model.trainable_parameters())
    state = [model.state, optimizer.state]

    @partial(mx.compile, inputs=state, outputs=state)
    def update(rows: Any, spans: Any) -> Any:
        (loss, _), gradients = nn.value_and_grad(model, default_loss)(model, rows, spans)
        optimizer.update(model, gradients)
        return loss

    def step(rows: np.ndarray) -> float:
        mx.enable_compile()
        loss = update(mx.array(rows), mx.array([[0, ROW_TOKENS]] * len(rows)))
        mx.eval(loss, state)
        if not has_gpu():
            mx.disable_compile()  # as the learner had it
        return float(loss)

    return step


def measure(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """The seconds of each step of Yeto and of the bare loop."""
    write_model(folder / "model", "llama", **(GPU_MODEL if has_gpu() else CPU_MODEL))
    write_rows(folder / "rows.jsonl", [(1, ROW_TOKENS - 2)] * ROWS_PER_STEP * STEPS)
    bare_step, own_step = bare_loop(folder / "model"), MlxTrainer.step
    clock = time.perf_counter if has_gpu() else time.process_time
    marks = []

    def both_steps(trainer: MlxTrainer, batch: Step, lr: float) -> StepResult:
        begin = clock()
        rows = np.concatenate([one.ids for one in batch.bins])
        bare_step(rows.reshape(ROWS_PER_STEP, ROW_TOKENS))
        marks.append((begin, clock()))
        return own_step(trainer, batch, lr)

    flags = {
        "island-backend": "mlx", "model": folder / "model", "data": folder / "rows.jsonl",
        "out-dir": folder / "out", "seq-len": ROW_TOKENS * ROWS_PER_STEP, "global-batch-size": 1,
        "epochs": 1, "lora-r": RANK, "lora-alpha": ALPHA, "inner-lr": RATE,
    }  # fmt: skip
    with patch.object(MlxTrainer, "step", both_steps), redirect_stdout(sys.stderr):
        if code := run_learner([f"--{name}={value}" for name, value in flags.items()]):
            raise RuntimeError(f"the learner exited with code {code}")
    begins, ends = np.array(marks[WARM_STEPS:]).T
    return begins[1:] - ends[:-1], (ends - begins)[:-1]


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, YETO_HOME=folder):
        own, bare = measure(Path(folder))
    tokens = ROW_TOKENS * ROWS_PER_STEP
    print_figure(Figure("backends/mlx_speed", "x bare loop", goal=0.95), (bare / own).tolist())
    print_figure(Figure("backends/mlx_tokens_per_s", "tokens/s"), (tokens / own).tolist())


if __name__ == "__main__":
    main()
