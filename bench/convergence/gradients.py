# SPDX-License-Identifier: Apache-2.0
"""A run whose islands exchange gradients, through the real client, core, codec and optimizer."""

from types import SimpleNamespace
from typing import Any

import torch

from bench.convergence.cells import STEPS, Cell, Fleet, Regime
from bench.convergence.islands import Islands
from bench.convergence.runs import ROWS, WARMUP, Result, Task, is_plotted
from yeto import _core

DECAYS, MUON = 1, 2  # The bits of a tensor in a recipe.


def recipe_of(model: Islands, cell: Cell) -> SimpleNamespace:
    """The batch, optimizer and schedule of the synchronous run."""
    return SimpleNamespace(
        micro_batch=1,
        batch=cell.islands * ROWS,
        lr=model.lr,
        beta1=0.9,
        beta2=0.95,
        weight_decay=0.01,
        clip=1.0,
        schedule=SimpleNamespace(kind="cosine", warmup=0.0, least=0.1, decay=0.0),
        warmup_steps=WARMUP,
        max_steps=STEPS,
        max_tokens=0,
        data_tokens=0,
        expert_rank=0,
        tensors=[
            DECAYS * (value.dim() > 2) + MUON * (cell.optimizer == "muon" and "_proj." in name)
            for name, value in model.values.items()
        ],
    )


@torch.no_grad()
def load(model: Islands, arrays: list[Any]) -> None:
    for value, array in zip(model.values.values(), arrays, strict=True):
        value.copy_(torch.from_numpy(array).view_as(value))


def run(task: Task, regime: Regime, cell: Cell, seed: int, fleet: Fleet) -> Result:
    """The islands take their rows from the same sequence as the synchronous run."""
    model = task.model(regime, cell, 1)
    generator = torch.Generator().manual_seed(1000 + seed)
    losses: dict[int, float] = {}

    def gradient(samples: int, version: int, weights: list[Any]) -> list[Any]:
        load(model, weights)
        if is_plotted(cell, seed, version) and version not in losses:
            losses[version] = model.held_out_loss(task.held_out())
        loss = samples * model.loss(task.rows(task.corpus.code, generator, samples)[None])
        parts = torch.autograd.grad(loss, list(model.values.values()))
        return [part.reshape(-1).numpy() for part in parts]

    mean_speed = sum(fleet.speeds) / len(fleet.speeds)
    times = [mean_speed / speed / ROWS for speed in fleet.speeds]
    report = _core.simulate_gradients(
        settings={
            "seed": seed,
            "codec": cell.codec,
            "recipe": recipe_of(model, cell),
            "islands": list(zip(times, fleet.round_trips_s, strict=True)),
            "jitter": fleet.jitter,
            "preemptions": fleet.preemptions,
        },
        tensors=[(name, list(value.shape[1:])) for name, value in model.values.items()],
        initial=[value.detach().reshape(-1).numpy() for value in model.values.values()],
        on_gradient=gradient,
    )
    load(model, report["values"])
    losses[STEPS] = model.held_out_loss(task.held_out())
    ends, _, stale_shares = zip(*report["steps"], strict=True)
    # What the islands could have trained while they were up. A waiting island counts in full.
    possible = sum(ends[-1] / time for time in times)
    possible -= sum(away_s / times[island] for island, _, away_s in fleet.preemptions)
    return Result(
        losses[STEPS],
        [(ends[step - 1], loss) for step, loss in sorted(losses.items())],
        report["bytes_in"],
        STEPS * cell.islands * ROWS / possible,
        sum(stale_shares) / STEPS,
    )
