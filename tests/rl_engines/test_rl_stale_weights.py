# SPDX-License-Identifier: Apache-2.0
"""Stale weights are planted in an engine, and the guards must notice them."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from shared.rl.rl_engine_fixtures import engine_options
from shared.rl.rl_trainer_fixtures import make_round, make_sample, native, open_plain

from yeto.engines import open_engines
from yeto.engines.hf import Hf
from yeto.engines.weight_check import WeightCheck, WrongWeights
from yeto.errors import YetoError
from yeto.generation import PROBE_CHANGE, Policy, Probe
from yeto.rl.releases import Fetcher, Publisher
from yeto.rl.rounds.probe import Prober
from yeto.rl.samples import Episode, Group
from yeto.rl.stores import open_store


def test_the_probe_is_a_response_and_stays_the_same_after_a_resume(llama_folder, tmp_path):
    ours = native(llama_folder, stirred=False)
    prober, resumed = Prober(ours.trainer), Prober(ours.trainer, is_merged=True)
    start = list(ours.weights().values())
    long = make_sample([*range(300), *range(200)], [0] * 300 + [1] * 200)
    prober.before_update([*make_round(), Group(3, [Episode([long], "stop", 1.0)])])
    assert not prober.export(tmp_path / "0", [5]).is_trained
    ours.updater.run(make_round(), 0, 1e-3)
    probe = prober.export(tmp_path / "1", [5])
    assert probe.is_trained and probe.ids == [*range(172, 300), *range(128)]
    resumed.restore(prober.state())
    resumed.before_update(make_round())
    assert resumed.export(tmp_path / "2", [5]) == probe
    ours.trainer.parameters().assign(start)
    assert not resumed.export(tmp_path / "3", [5]).is_trained
    store = open_store(str(tmp_path / "store"))
    release = Publisher(store, tmp_path, "adapter", 16, 2, {}).publish(tmp_path / "1", 1, probe)
    assert Fetcher(store, tmp_path / "reader").fetch(release.key).probe == probe


@pytest.mark.slow(reason="starts an engine twice")
@pytest.mark.parametrize(("stale", "cause"), [(2, "its earlier weights"), (1, "the base model")])
def test_a_load_without_effect_is_caught_in_bf16_and_after_the_restart(
    llama_folder, tmp_path, monkeypatch, stale, cause
):
    ours = native(llama_folder, "--dtype", "bf16", stirred=False)
    prober, policies, warnings = Prober(ours.trainer), [], []
    for version in range(stale + 1):
        folder = tmp_path / str(version)
        policies.append(Policy(folder, version, True, prober.export(folder, [5, 6, 7])))
        prober.before_update(make_round())
        ours.updater.run(make_round(), version, 1e-3)
    monkeypatch.setattr("yeto.engines.pool.log.warning", warnings.append)

    async def check():
        options = engine_options(llama_folder, "--dtype", "bf16")
        async with open_engines(options, llama_folder, tmp_path / "scratch", [0], True) as engine:
            for policy in policies[:stale]:
                await engine.activate(policy)
            assert not warnings
            monkeypatch.setattr(Hf, "load", lambda *_: asyncio.sleep(0))
            with pytest.raises(YetoError, match=f"version {stale}: .* of the base model"):
                await engine.activate(policies[stale])

    asyncio.run(asyncio.wait_for(check(), 300))
    assert len(warnings) == 1 and "restarting" in warnings[0] and cause in warnings[0]


def test_updates_that_are_each_too_small_for_the_probe_add_up(tmp_path):
    server = AsyncMock(**{"score.return_value": [-1.0], "settings.context": 8})
    check = WeightCheck(server, has_base=False)
    with pytest.raises(WrongWeights, match="version 3: they are those of its earlier weights"):
        for version in range(50):
            probe = Probe([5, 6], [-1 + 0.4 * PROBE_CHANGE * version], 0.1)
            asyncio.run(check.after_load(Policy(tmp_path, version, False, probe)))


def test_the_monitor_tells_stale_weights_from_policy_lag(llama_folder, tmp_path):
    ours = native(llama_folder, "--rl-mismatch", "stop", "--rl-max-policy-age", 2)
    ours.trainer.export(tmp_path / "0", [5, 6])
    first = open_plain(llama_folder, tmp_path / "0")
    reports = [ours.updater.run(make_round(first), version, 1e-2) for version in range(3)]
    assert max(report.mismatch for report in reports) < 1e-5
    assert reports[0].rollout_gap < 1e-5 and reports[2].rollout_gap > 0.05
    with pytest.raises(YetoError, match="version 1 differ by"):
        ours.updater.run(make_round(first, version=1), 3, 1e-2)
