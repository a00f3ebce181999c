# SPDX-License-Identifier: Apache-2.0
"""An island whose weights count how often each row was trained.

Row i adds 1 to the gradient of weight i. With betas of 0, AdamW then lowers that weight by the
learning rate in each step that has the row. As a program, it takes FOLDER SEAT EPOCH_SAMPLES.
"""

import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from shared.stranger.wire import key_of
from yeto import _core

ROWS, BATCH, LR = 4000, 48, 0.25


def recipe(**changes):
    fields = dict(micro_batch=4, batch=BATCH, lr=LR, beta1=0, beta2=0, weight_decay=0, clip=1e9)
    fields |= dict(warmup_steps=0, max_steps=0, max_tokens=0, data_tokens=0, expert_rank=0)
    fields |= dict(tensors=[0], epoch_samples=ROWS, data_samples=ROWS)
    fields["schedule"] = SimpleNamespace(kind="constant", warmup=0, least=0, decay=0)
    return SimpleNamespace(**(fields | changes))


def connect(folder, seat, weights, **options):
    key = folder / f"seat-{seat}.key"
    key.touch(0o600)
    token = bytes.fromhex((folder / "run.token").read_text())
    key.write_text(key_of(token, f"yeto-seat-{seat}").hex())
    return _core.Boundary(
        syncer=f"@{folder}/endpoint.json",
        run_id="r1",
        seat=seat,
        token_file=str(key),
        names=["counts"],
        tensors=[weights],
        fragments=1,
        **options,
    )


def train(folder, seat, **changes):
    """Pushes gradients until the run ends, and returns the final weights."""
    weights, gradient = np.zeros((2, ROWS), np.float32)

    def take_gradient(out):
        if out is not None:
            out[:] = gradient
        gradient[:] = 0

    boundary = connect(folder, seat, weights, recipe=recipe(**changes), take_gradient=take_gradient)
    boundary.wait_ready()
    while not (report := boundary.await_quota()).draining:
        if not report.samples_wanted:
            continue
        rows = boundary.request_rows(ROWS, report.samples_wanted)
        _, first, count, _ = rows
        if count:
            gradient[first : first + count] += 1
            boundary.step(10 * count, [rows], count, count)
    boundary.finalize()
    boundary.close()
    return weights


if __name__ == "__main__":
    samples = int(sys.argv[3])
    train(Path(sys.argv[1]), int(sys.argv[2]), epoch_samples=samples, data_samples=samples)
