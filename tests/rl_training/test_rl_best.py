# SPDX-License-Identifier: Apache-2.0
"""Which version is kept as the best when only training rewards are known."""

import json

import pytest
from shared.rl.rl_prompt_fixtures import rl_options

from yeto.learner.ranks import Ranks
from yeto.rl.rounds.best import BestPolicy


def save(folder, rounds):
    (folder / "adapter").mkdir(parents=True)
    (folder / "adapter/yeto_manifest.json").write_text(json.dumps({"rl": {"rounds": rounds}}))
    return folder / "adapter"


@pytest.mark.parametrize(("last", "kept"), [(0.45, 10), (0.1, 5)], ids=["noise", "collapse"])
def test_a_higher_mean_wins_unless_its_last_round_collapsed(tmp_path, last, kept):
    options = rl_options("d", "--out-dir", tmp_path, "--rl-max-policy-age=0")
    best = BestPolicy(options, Ranks(), False, lambda folder: save(folder, 5))
    best.before_update(5, [0.5] * 5, leads=True)
    best.finish(save(tmp_path / "final", 10), None, [0.5] * 5 + [0.6, 0.8, 0.6, 0.8, last])
    manifest = json.loads((tmp_path / "best/adapter/yeto_manifest.json").read_text())
    assert manifest["rl"]["rounds"] == kept


@pytest.mark.parametrize(("own_reward", "kept"), [(0.8, 10), (0.0, 5)])
def test_a_version_is_kept_only_after_its_own_samples(tmp_path, own_reward, kept):
    options = rl_options("d", "--out-dir", tmp_path, "--rl-max-policy-age=2")
    best = BestPolicy(options, Ranks(), False, lambda folder: save(folder, int(folder.name)))
    rewards = [0.5] * 6 + [0.8] * 6 + [own_reward]
    for version in range(len(rewards)):
        best.before_update(version, rewards[: version + 1], leads=True)
    manifest = json.loads((tmp_path / "best/adapter/yeto_manifest.json").read_text())
    assert manifest["rl"]["rounds"] == kept


def test_a_version_that_stalled_is_replaced_once_the_limit_reward_is_known(tmp_path):
    options = rl_options("d", "--out-dir", tmp_path, "--rl-max-policy-age=0")
    for version, reward, lowest, share in ((5, 0, 0, 1), (10, -1, -5, 0)):
        best = BestPolicy(options, Ranks(), False, lambda folder: save(folder, int(folder.name)))
        scale = {"lowest": lowest, "share": share, "earned": 0}
        best.before_update(version, [reward] * 5, True, scale)
    manifest = json.loads((tmp_path / "best/adapter/yeto_manifest.json").read_text())
    assert manifest["rl"]["rounds"] == 10
