# SPDX-License-Identifier: Apache-2.0
"""Loads a tiny model with its adapter and batches."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from yeto.backends.torch.model import TrainableModel
from yeto.learner.base import open_base
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import Options, parse
from yeto.tasks.causal_lm.batch import Batch, pad
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import load_adapted


def make_options(model: Path, data: Path, *flags: str) -> Options:
    return parse(
        [
            "--model",
            str(model),
            "--data",
            str(data),
            "--out-dir",
            "unused",
            "--lora-r",
            "4",
            "--device",
            "cpu",
            *flags,
        ]
    )


def rows_of(options: Options) -> list[Any]:
    """All training rows, each a bin of its own."""
    dataset = open_dataset(options)
    order = plan(options, dataset)
    return dataset.with_images(order.at(range(order.rows)))


def collate(rows: Sequence[Any]) -> Batch:
    return pad(rows)


def load(options: Options) -> tuple[TrainableModel, TargetLoss, list[Any]]:
    base = open_base(options.model, fetch_weights=True)
    adapted = load_adapted(options, base)
    return adapted, TargetLoss(adapted.model), rows_of(options)


def random_adapter(adapted: TrainableModel) -> None:
    """B is zero at first, which would hide half of the gradients."""
    torch.manual_seed(5)
    with torch.no_grad():
        for tensor in adapted.tensors:
            tensor.add_(0.05 * torch.randn_like(tensor))
