# SPDX-License-Identifier: Apache-2.0
"""The example of docs/guide/images.md, with the published SmolVLM-256M."""

import runpy

import pytest
from shared.models.published import download, train
from shared.paths import ROOT
from shared.runs.islands import islands

__all__ = ["islands"]  # a fixture
EXAMPLE = ROOT / "examples/images"


@pytest.mark.release(reason="downloads 0.5 GB, and trains a real model for minutes")
def test_smolvlm_learns_from_the_pictures(islands):
    task, data = runpy.run_path(str(EXAMPLE / "parcels.py")), islands.folder / "parcels"
    task["make"](data)
    base = download("HuggingFaceTB/SmolVLM-256M-Instruct")
    train(islands, base, data / "train.jsonl", f"--config={EXAMPLE / 'parcels.yaml'}")
    found = task["score"](data, islands.folder / "out", str(base))
    print(found)
    assert found["accuracy"] >= 0.9 and found["probability"] >= 0.7
