# SPDX-License-Identifier: Apache-2.0
"""Goal: docs/guide/without_cloud.md works as it stands.

Method: its scripts are written and its commands typed in an empty folder. The syncer listens on
loopback, and the islands train a tiny model with the NumPy backend.
"""

import json
import socket
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.runs.backend import NUMPY, NUMPY_ONLY
from shared.runs.cli_fakes import until
from shared.runs.doc_page import DocPage
from shared.runs.lab import kill_all

WEIGHTS = "adapter_model.safetensors"


@pytest.fixture
def page(tmp_path: Path) -> Iterator[DocPage]:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    rows = [talk(f"Question {i}?", f"Answer number {i}.") for i in range(200)]
    made = DocPage(
        "guide/without_cloud.md",
        tmp_path / "empty",
        SYNCER=f"127.0.0.1:{port}",
        MODEL=str(make_model(tmp_path / "model")),
        DATA=str(write_rows(tmp_path / "rows.jsonl", rows)),
        BACKEND=NUMPY[1],
        PYTHONPATH=NUMPY_ONLY,
    )
    made.write_files()
    yield made
    kill_all(f"YETO_HOME={tmp_path}/")


@pytest.mark.slow(reason="starts a syncer three times, with its islands")
def test_the_page_works(page: DocPage) -> None:
    page.type_all()
    status = json.loads((page.folder / "status.json").read_text())
    assert status["term"] == 2 and status["global_step"] >= 40
    tape = [json.loads(line) for line in (page.folder / "tape.jsonl").read_text().splitlines()]
    assert [row["acknowledged"] for row in tape if row["event"] == "final"] == [[0, 1]]
    exported = load_file(page.folder / "adapter" / WEIGHTS)
    assert all(tensor.any() for tensor in exported.values())
    for seat in (0, 1):
        file = page.folder / f"island-{seat}/islands/{seat}/adapter" / WEIGHTS
        until(file.exists, f"the adapter of island {seat}", 240)
        own = load_file(file)
        assert own.keys() == exported.keys()
        assert all(np.array_equal(own[name], exported[name]) for name in own)

    # The keys of the last section admit an island.
    page.run(
        "yeto syncer --run-id keys --learners 1 --bind 127.0.0.1:0 --endpoint endpoint.json "
        "--token-file run.token --checkpoint second --total-steps 1 --sync-interval-steps 1 & "
        "yeto learner --syncer @endpoint.json --run-id keys --seat 0 --token-file seat-0.token "
        '--model "$MODEL" --data "$DATA" --seq-len 256 --island-backend "$BACKEND" --out-dir out '
        "&& wait $!"
    )
    assert (page.folder / "out" / "adapter" / WEIGHTS).exists()
