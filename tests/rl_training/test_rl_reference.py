# SPDX-License-Identifier: Apache-2.0
"""The KL penalty refers to the adapter that a run started from."""

import pytest
import torch
from shared.models.model_fixtures import stir
from shared.rl.rl_trainer_fixtures import make_round, native, open_plain, plain_pass, rl_options

from yeto.learner.model.reference import REFERENCE_FILE, reference_file, starting_adapter
from yeto.learner.snapshots.checkpointer import PARAMS
from yeto.learner.snapshots.snapshot import State


@pytest.mark.parametrize("source", ["parent", "cut", "cut of an earlier release"])
def test_the_kl_is_that_to_the_starting_adapter_in_peft(llama_folder, tmp_path, source):
    ours = native(llama_folder, "--rl-kl-coef", 0.1)
    parameters, start = ours.trainer.parameters(), ours.weights()
    ours.trainer.export(tmp_path / "start", [5, 6])
    stir(parameters, 0.05)
    ours.trainer.export(tmp_path / "now", [5, 6])
    now, flags = ours.weights(), ("--resume-from", tmp_path / "start")
    cut = State(3, 3, {PARAMS: now}, {"steps": 3})
    assert starting_adapter(rl_options(llama_folder), parameters, cut) is None
    if source == "parent":
        cut = State(0, 0, {PARAMS: start}, {})
    elif source == "cut":
        cut.blobs[REFERENCE_FILE] = reference_file(parameters, [t.numpy() for t in start.values()])
        flags = ()
    ours.updater.reference = starting_adapter(rl_options(llama_folder, *flags), parameters, cut)

    reference, policy = (open_plain(llama_folder, tmp_path / name) for name in ("start", "now"))
    groups = make_round(policy)
    samples = [s for g in groups for e in g.episodes if e.reward is not None for s in e.samples]
    gap = torch.cat([plain_pass(reference, s)[0] - plain_pass(policy, s)[0] for s in samples])
    expected = (gap.exp() - 1 - gap).mean().item()
    assert expected > 1e-3
    for _ in range(2):
        assert ours.updater.run(groups, 0, 0.0).kl == pytest.approx(expected, rel=1e-3)
    torch.testing.assert_close(ours.weights(), now, atol=0, rtol=0)
