# SPDX-License-Identifier: Apache-2.0
"""Goal: the learner needs no framework. The NumPy backend of examples/ goes through launch, stop,
resume, kill -9 and export.

Method: real processes. In all of them, importing a framework fails and leaves a trace.
"""

import json
import os
import signal
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.paths import ROOT
from shared.runs.islands import Islands, islands
from shared.runs.run_events import events, stop

assert islands  # a fixture

WEIGHTS = "adapter_model.safetensors"
TRIPWIRE = """
open({trace!r}, "a").write(__name__ + "\\n")
raise ModuleNotFoundError("this test forbids " + __name__, name=__name__)
"""
# As with tensors on an accelerator, NumPy cannot read the values of the trainer's state.
OWN_TENSORS = """
from numpy_backend import NumpyTrainer, Parameters

class OwnParameters(Parameters):
    def decompress(self, values):
        raise TypeError("these are no NumPy arrays")

class TRAINER(NumpyTrainer):
    def parameters(self):
        return OwnParameters(self.lora)
"""


@pytest.fixture
def imported(islands: Islands) -> Path:
    """The file that names the frameworks which some process tried to import."""
    forbidden, trace = islands.folder / "forbidden", islands.folder / "imported"
    forbidden.mkdir()
    for name in ("torch", "transformers", "peft"):
        (forbidden / f"{name}.py").write_text(TRIPWIRE.format(trace=str(trace)))
    islands.env["PYTHONPATH"] = f"{forbidden}{os.pathsep}{ROOT / 'examples' / 'numpy_backend'}"
    islands.backend = ()
    return trace


@pytest.mark.slow(reason="starts five islands; many quick runs use this backend")
def test_numpy_backend_survives_launch_kill_resume_and_export(
    islands: Islands, imported: Path
) -> None:
    flags = ("--island-backend", "numpy_backend", "--inner-lr", "0.01", "--warmup", "0")
    flags += ("--no-load-best-model-at-end",)  # The model overfits after the first stop.
    run = islands.launch(
        "numpy", 2, *flags, "--epochs", "100000", "--min-round-ms", "100", exchange="weights"
    )
    run.until(lambda: {seat for *_, seat in run.positions("complete")} == {0, 1}, "rows of both")
    run.wait_for_step(6)
    stop(islands, run)
    summary = json.loads((run.output / "summary.json").read_text())
    assert summary["heldout_loss_after"] < 0.9 * summary["heldout_loss_before"]
    stopped_at, first = events(run, 1, None)[-1]["step"], load_file(run.output / WEIGHTS)

    done = islands("launch", "--resume-run", "numpy")
    assert done.returncode == 0, done.stdout + done.stderr
    run.until(lambda: events(run, 1, None)[-1]["step"] > stopped_at, "steps after the resume")
    assert [row["from_step"] for row in events(run, 1, "resume")] == [stopped_at]

    os.kill(run.island(1)["pid"], signal.SIGKILL)
    run.until(lambda: len(events(run, 1, "resume")) == 2, "island 1 loads its snapshot")
    assert events(run, 1, "resume")[1]["from_step"] >= stopped_at
    logged = len(events(run, 1, None))
    run.until(lambda: len(events(run, 1, None)) > logged, "steps after the kill")
    run.wait_for_step(run.step() + 4)
    stop(islands, run)
    run.expect_honest_books()
    assert run.digest(0) == run.digest(1)

    done = islands("export", "numpy", "--out", "exported")
    assert done.returncode == 0, done.stdout + done.stderr
    assert islands("verify", "exported").returncode == 0
    exported, last = (load_file(f / WEIGHTS) for f in (islands.folder / "exported", run.output))
    assert exported.keys() == last.keys() == first.keys()
    for name, tensor in exported.items():
        assert np.array_equal(tensor, last[name]) and not np.array_equal(tensor, first[name])
    for log in (run.folder / "logs" / "learner").iterdir():
        assert "nanobind" not in log.read_text(), log
    assert not imported.exists(), imported.read_text()


def test_one_island_uploads_its_own_tensor_type_with_copy_to(islands: Islands) -> None:
    (folder := islands.folder / "backend").mkdir()
    (folder / "own_tensors.py").write_text(OWN_TENSORS)
    islands.env["PYTHONPATH"] += f"{os.pathsep}{folder}"
    islands.backend = ("--island-backend", "own_tensors")
    run = islands.launch("own", 1, "--local-steps=2")
    run.expect_end("SUCCEEDED")
    assert run.status()["checkpoint_step"] == 2


@pytest.mark.parametrize(
    ("backend", "code", "message"),
    [
        ("torch", 11, "pip install 'yeto[train]=="),
        ("no_such_backend", 64, "--island-backend no_such_backend: no such module"),
        ("json", 64, "--island-backend json is not a backend"),
    ],
)
def test_a_backend_that_cannot_be_loaded_is_refused_before_launch(
    islands: Islands, imported: Path, backend: str, code: int, message: str
) -> None:
    inputs = ("--model", str(islands.model), "--data", str(islands.rows), "--epochs", "1")
    done = islands("launch", "--gpu", "local:1xcpu", *inputs, "--island-backend", backend)
    assert done.returncode == code and message in done.stderr, done.stderr
    assert not list(islands.home.glob("runs/*"))
    assert imported.exists() == (backend == "torch")
