# SPDX-License-Identifier: Apache-2.0
"""The keys of NEFTune, SimPO and ORPO in other trainers' files."""

import os
import subprocess

import pytest
import yaml
from shared.data.trainer_project import write_datasets

AXOLOTL = (
    "base_model: m\nlearning_rate: 1e-4\ndatasets: [{path: a/b, type: chat_template.argilla}]\n"
)
FACTORY = "model_name_or_path: m\ndataset: tasks\n"
TRL = "model_name_or_path: m\ndataset_name: org/rows\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (TRL + "neftune_noise_alpha: 5", {"neftune-noise-alpha": 5}),
        (TRL + "neftune_noise_alpha: null", {"neftune-noise-alpha": None}),
        (FACTORY + "neftune_noise_alpha: 7", {"neftune-noise-alpha": 7}),
        (TRL + "loss_type: simpo", {"loss-type": "simpo,sft", "loss-weights": "1,1", "beta": 0.1}),
        (
            TRL + "loss_type: simpo\ncpo_alpha: 0\nsimpo_gamma: 1\nbeta: 2.5",
            {"loss-type": "simpo", "simpo-gamma": 1, "beta": 2.5},
        ),
        (
            TRL + "gamma_beta_ratio: 0.3\nbeta: 10",
            {"loss-type": "simpo", "simpo-gamma": 3, "beta": 10},
        ),
        (TRL + "output_dir: my-orpo\nbeta: 0.05", {"loss-type": "orpo", "beta": 0.05}),
        (AXOLOTL + "rl: orpo\norpo_alpha: 0.2", {"loss-type": "orpo", "beta": 0.2}),
        (
            AXOLOTL + "rl: simpo\nrl_beta: 2\ncpo_alpha: 0.5\nsimpo_gamma: 0.7",
            {"loss-type": "simpo,sft", "loss-weights": "1,0.5", "simpo-gamma": 0.7},
        ),
        (
            FACTORY + "stage: dpo\npref_loss: simpo\nsimpo_gamma: 1.2",
            {"loss-type": "simpo", "simpo-gamma": 1.2, "beta": 0.1},
        ),
        (
            FACTORY + "stage: dpo\npref_loss: orpo",
            {"loss-type": "orpo", "conventions": "llama-factory"},
        ),
    ],
)
def test_a_method_gets_its_flags(tmp_path, text, expected):
    write_datasets(tmp_path)
    (tmp_path / "run.yaml").write_text(text)
    command = [os.environ["YETO_BIN"], "launch", "--config=run.yaml", "--print-config"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    flags = yaml.safe_load(done.stdout)
    assert {name: flags.get(name) for name in expected} == expected
