# SPDX-License-Identifier: Apache-2.0
"""An island in the test's own process, with a scripted boundary in place of a syncer."""

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from shared.training.fake_boundary import FakeBoundary
from yeto.learner.cli import main
from yeto.learner.options import Options
from yeto.learner.process.signals import SIGNALS
from yeto.tasks.causal_lm.loss import TargetLoss


@pytest.fixture(autouse=True)
def handlers() -> Iterator[None]:
    """Puts back the signal handlers that an island installs."""
    before = [(number, signal.getsignal(number)) for number in SIGNALS]
    yield
    for number, handler in before:
        signal.signal(number, handler)


def flags(model: Path, data: Path, out: Path, *more: str) -> list[str]:
    return [
        "--model",
        str(model),
        "--data",
        str(data),
        "--out-dir",
        str(out),
        "--device",
        "cpu",
        "--lora-r",
        "4",
        "--grad-accum",
        "1",
        "--micro-batch-size",
        "2",
        "--inner-lr",
        "0.01",
        "--warmup",
        "2",
        "--packing",
        "off",
        "--log-every",
        "1",
        *more,
    ]


def metrics_of(out: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (out / "metrics.jsonl").read_text().splitlines()]


def scripted(monkeypatch: pytest.MonkeyPatch, **script: Any) -> list[FakeBoundary]:
    """Puts a FakeBoundary in the place of the native one; the list receives it."""
    made: list[FakeBoundary] = []

    def connect(options: Options, adapted: Any, *rest: Any) -> FakeBoundary:
        views, _ = adapted.host_views()
        made.append(FakeBoundary(views, **script))
        return made[-1]

    monkeypatch.setattr("yeto.learner.exchange.base.connect", connect)
    return made


class Lab:
    """Islands on a tiny model, in this process and in folders of the test."""

    def __init__(self, model: Path, rows: Path, out: Path, patch: pytest.MonkeyPatch) -> None:
        self.model, self.rows, self.out, self.patch = model, rows, out, patch

    def run(self, *more: str, code: int = 0, folder: str = "") -> list[dict[str, Any]]:
        """The lines of metrics of an island that must end with `code`."""
        assert main(flags(self.model, self.rows, self.out / folder, *more)) == code
        return metrics_of(self.out / folder)

    def join(
        self, *more: str, code: int = 0, folder: str = "", **script: Any
    ) -> tuple[FakeBoundary, list[dict[str, Any]]]:
        """The same with a scripted syncer, and its boundary."""
        boundaries = scripted(self.patch, **script)
        rows = self.run("--syncer", "h:1", *more, code=code, folder=folder)
        return boundaries[0], rows

    def manifest(self) -> dict[str, Any]:
        return json.loads((self.out / "adapter" / "yeto_manifest.json").read_text())


@pytest.fixture
def lab(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Lab:
    return Lab(llama_folder, rows_file, tmp_path, monkeypatch)


def poison(monkeypatch: pytest.MonkeyPatch, when: set[int]) -> None:
    calls = {"n": 0}
    honest = TargetLoss.__call__

    def poisoned(self: TargetLoss, batch: Any) -> torch.Tensor:
        value = honest(self, batch)
        if not torch.is_grad_enabled():
            return value
        calls["n"] += 1
        return value * float("nan") if calls["n"] in when else value

    monkeypatch.setattr(TargetLoss, "__call__", poisoned)
