# SPDX-License-Identifier: Apache-2.0
"""Prints the bytes per trained value that each exchange pins on the simulated GPU, as JSON."""

import gc
import json
from dataclasses import replace
from pathlib import Path

import simulated_gpu
import torch
from simulated_gpu import pinned

from yeto.backends.torch import state
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.optimizer import Optimizer
from yeto.learner.batches import Work
from yeto.learner.exchange import boundary
from yeto.learner.exchange.boundary import SavedSession
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.checkpointer import Checkpointer


def measure(exchange):
    names = list("abcdefgh")
    tensors = [torch.nn.Parameter(torch.ones(128, 128, device="cuda")) for _ in names]
    model = TrainableModel(
        torch.nn.Module(), names, tensors, [], [], tensors[0].device, torch.float, None, False
    )
    options = parse(["--model=m", "--data=d", f"--out-dir={Path(exchange).resolve()}"])
    options = replace(options, exchange=exchange)
    optimizer = Optimizer(model, None, options)
    optimizer._gradients.clear()
    assert optimizer.apply(Work(1, 1, 1.0), 0.1).applied

    gc.collect()
    before = pinned.total_bytes()
    _mirrors = boundary._host_views(options, model)
    with_mirrors = pinned.total_bytes()
    checkpointer = Checkpointer(options, Ranks(), {}, staging=model.make_staging())
    checkpointer.read_in_background(state.capture(model, optimizer), lambda _: None)
    checkpointer.save(state.capture(model, optimizer), {"steps": 1, "tokens": 1}, SavedSession())
    assert checkpointer.finish()
    return {
        "mirrors": (with_mirrors - before) / model.trainable,
        "staging": (pinned.total_bytes() - with_mirrors) / model.trainable,
    }


def main():
    simulated_gpu.install(2e9, values=True)
    print(json.dumps({one: measure(one) for one in ("none", "weights", "gradients")}))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main)
