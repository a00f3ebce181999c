# SPDX-License-Identifier: Apache-2.0
"""RL continues an SFT adapter that has trained rows of the LM head."""

import json

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file
from shared.models.model_fixtures import make_family
from shared.rl.rl_trainer_fixtures import make_round, native, open_plain, plain_pass, rl_options

from yeto.learner.log import log
from yeto.learner.model.stop_rows import parent_rows
from yeto.rl.rounds.adapter_rounding import warn_of_rounding
from yeto.rl.trainers import choose_backend


@pytest.fixture
def branch(tmp_path):
    config = {"trainable_token_indices": {"lm_head": [41]}}
    (tmp_path / "adapter_config.json").write_text(json.dumps(config))
    return f"--resume-from={tmp_path}", "--allow-weights-only"


@pytest.mark.parametrize("tied", [True, False])
def test_the_rows_are_trained_and_released(tmp_path, branch, tied):
    base = make_family(tmp_path / "base", "llama", tie_word_embeddings=tied)
    ours = native(base, *branch)
    start, groups = ours.weights(), make_round()
    (rows,) = (name for name in start if "token_adapter" in name)
    ours.updater.run(groups, 0, 0.01)
    assert (ours.weights()[rows] - start[rows]).abs().max() > 0.005

    ours.trainer.export(tmp_path / "release", [5, 6])
    sample = groups[2].episodes[2].samples[0]
    assert 41 in sample.ids
    expected = plain_pass(open_plain(base, tmp_path / "release"), sample)[0]
    found = torch.as_tensor(ours.trainer.forward([sample])[0].logprobs).float()
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


def test_on_gpus_the_native_backend_trains_and_merges(llama_folder, branch, monkeypatch):
    options = rl_options(llama_folder, *branch, "--device=cuda", "--rl-max-policy-age=0")
    warnings = []
    backend = choose_backend(options)
    assert (backend.name, backend.island_backend) == ("native", "torch")
    assert "rows of the LM head" in backend.reason
    monkeypatch.setattr(log, "warning", warnings.append)
    warn_of_rounding(options)
    assert "run yeto merge" in warnings[0]


def test_a_cut_names_the_rows_too(llama_folder, tmp_path, branch):
    (cut := tmp_path / "cut").mkdir()
    config = np.fromfile(tmp_path / "adapter_config.json", np.uint8)
    for name, rows in (("adapter_config.json", [41]), ("config.json", [])):
        save_file({name: config}, cut / "description.bin")
        assert parent_rows(rl_options(llama_folder, f"--resume-from={cut}")) == rows
