# SPDX-License-Identifier: Apache-2.0
"""--tensorboard, judged by TensorBoard's own reader."""

import json

import pytest
from shared.runs.islands import islands
from shared.runs.resuming import succeed
from tensorboard.backend.event_processing import plugin_event_accumulator
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from yeto.bridge.tensorboard import EventFiles

__all__ = ["islands"]  # a fixture


def curve(folder, tag):
    events = EventAccumulator(str(folder)).Reload().Scalars(tag)
    return [(event.step, event.value) for event in events]


def test_tensorboard_shows_each_loss_once_also_after_a_resume(islands):
    run = islands.launch("job", 1, "--max-steps=4", "--eval-steps=2", "--tensorboard", "--wait")
    succeed(islands, "launch", "--resume-run=job", "--max-steps=6", "--wait")
    lines = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    trained = [(line["step"], pytest.approx(line["loss"])) for line in lines if "event" not in line]
    files = run.folder / "tensorboard/island-0"
    assert curve(files, "train/loss") == trained and trained[-1][0] == 6
    assert list(dict(curve(files, "eval/loss"))) == [0, 2, 4, 6]


def test_steps_that_a_restart_has_lost_are_dropped(tmp_path):
    lines = [{"step": step, "loss": 9} for step in (1, 2, 3)]
    lines += [{"event": "resume", "from_step": 1}, {"step": 2, "loss": 5}]
    (tmp_path / "islands/0").mkdir(parents=True)
    text = "".join(json.dumps(line | {"ts": 1 + at}) + "\n" for at, line in enumerate(lines))
    (tmp_path / "islands/0/metrics.jsonl").write_text(text)
    files = EventFiles(tmp_path)
    files.write_new_rows()
    files.close()
    assert curve(tmp_path / "tensorboard/island-0", "train/loss") == [(1, 9), (2, 5)]
    server = plugin_event_accumulator.EventAccumulator(str(tmp_path / "tensorboard/island-0"))
    assert [event.step for event in server.Reload().Tensors("train/loss")] == [1, 2]


@pytest.mark.parametrize("key", ["report_to: [tensorboard]", "use_tensorboard: true"])
def test_another_trainers_config_can_ask_for_it(islands, key):
    start = "model_name_or_path: m\ndataset_name: a/b\nbf16: true\n"
    if key.startswith("use_"):
        start = "base_model: m\nlearning_rate: 1e-4\nmicro_batch_size: 1\n"
        start += "gradient_accumulation_steps: 1\n"
        start += "datasets: [{path: a/b, type: alpaca}]\n"
    (islands.folder / "job.yaml").write_text(f"{start}{key}\n")
    assert "tensorboard: true" in succeed(islands, "launch", "--config=job.yaml", "--print-config")
