# SPDX-License-Identifier: Apache-2.0
"""The smallest config of each other trainer, and what `--print-config` makes of a file."""

import os
import subprocess

import pytest
import yaml

from shared.data.trainer_project import write_datasets

AXOLOTL = "base_model: m\nlearning_rate: 1e-4\ndatasets: [{path: org/rows, type: alpaca}]\n"
LORA = AXOLOTL + "adapter: lora\nlora_r: 4\nlora_alpha: 4\n"
FACTORY = "model_name_or_path: m\ndataset: tasks\n"
TRL = "model_name_or_path: m\ndataset_name: org/rows\n"


@pytest.fixture
def translate(tmp_path):
    write_datasets(tmp_path)

    def run(text, *flags):
        (tmp_path / "run.yaml").write_text(text)
        command = [os.environ["YETO_BIN"], "launch", "--config=run.yaml", "--print-config", *flags]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    return run


def flags_of(done):
    assert done.returncode == 0, done.stderr
    return yaml.safe_load(done.stdout)
