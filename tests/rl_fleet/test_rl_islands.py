# SPDX-License-Identifier: Apache-2.0
"""Several trainer islands around the real syncer, with --rl-sync-mode strict and async."""

import json

import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT
from shared.models.chat_fixtures import make_model
from shared.rl.rl_fleet import Fleet

from yeto.rl import commands
from yeto.rl.releases import list_releases
from yeto.rl.stores import trainer_store
from yeto.rl.transport.attachment import Attachment

ENDLESS = "--rl-rounds=100000"
PAIRS = "--rollout-batch-size=2"
MIXED = ("--reward-function=rewards:mixed", "--reward-max-failures=100", "--lr=1e-3")
SLOW = "--reward-function=rewards:slow"
KEEP = "--rl-keep-releases=1000"


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("islands") / "model")


def weights(fleet, seat):
    return load_file(next(fleet.island(seat).glob("[am]*/*model.safetensors")))


def digests(fleet, seat):
    store = trainer_store(None, fleet.folder, None, seat).child("releases")
    return {release.version: release.sha256 for release in list_releases(store)}


def gradient_norms(fleet, seat):
    """0 for a round without an update."""
    return [line.get("grad_norm") or 0 for line in fleet.rounds(seat)]


def ledger(fleet, capsys):
    place = [f"--run-dir={fleet.folder}", f"--trainers={fleet.seats}"]
    assert commands.main(["ledger", *place, "--o=json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["balances"]
    return [one["trained"] for one in found["islands"].values()]


def run_strict(folder, model, *flags):
    with Fleet(folder, model, 2, "strict", PAIRS, KEEP, *flags) as fleet:
        fleet.start_syncer()
        fleet.start(0)
        fleet.start(1)
        fleet.expect_success()
    return fleet


def variant(*flags):
    return pytest.param(flags, marks=pytest.mark.slow(reason="a variant"), id=" ".join(flags))


@pytest.mark.parametrize(
    "flags",
    [
        (),
        variant("--rl-kl-coef=0.1", "--rl-update-epochs=2", "--rl-algorithm=dr_grpo"),
        variant("--ranks=2", "--shard=ddp"),
        variant("--ranks=2", "--shard=fsdp", "--tuning=full"),
    ],
)
def test_two_strict_islands_equal_one_island_with_the_joint_batch(tmp_path, model, flags):
    common = (*MIXED, "--epochs=0.24", "--clip=0.1")
    two = run_strict(tmp_path / "two", model, *common, *flags)
    alone = [flag for flag in flags if not flag.startswith(("--ranks", "--shard"))]
    with Fleet(tmp_path / "one", model, 1, "strict", "--rollout-batch-size=4", *common) as one:
        one.start(0, *alone)
        one.expect_success()

    assert len(digests(two, 0)) == 13 and digests(two, 0) == digests(two, 1)
    norms = gradient_norms(one, 0)
    for seat in (0, 1):
        assert gradient_norms(two, seat) == pytest.approx(norms, 1e-4)
    torch.testing.assert_close(weights(two, 1), weights(one, 0), atol=2e-5, rtol=0)
    # The run had what makes this hard: clipping, an island without variance, unequal batches.
    pairs = [(a["rl"], b["rl"]) for a, b in zip(two.rounds(0), two.rounds(1), strict=True)]
    assert flags or max(norms) > 0.1
    assert any((a["no_variance"] == 1) != (b["no_variance"] == 1) for a, b in pairs)
    assert any(a["failed_episodes"] != b["failed_episodes"] for a, b in pairs)


@pytest.mark.slow(reason="three trainers and their engines")
def test_two_async_islands_keep_training_while_the_third_is_killed_and_returns(
    tmp_path, model, capsys
):
    flags = (ENDLESS, PAIRS, SLOW, "--lr=1e-3", "--rl-cut-every=5", "--rl-mismatch=stop")
    with Fleet(tmp_path / "run", model, 3, "async", *flags) as fleet:
        fleet.start_syncer("--lease-ms=2000")
        for seat in range(3):
            fleet.start(seat)
        fleet.until(lambda: len(fleet.rounds(2)) >= 8 and [0, 1, 2] in fleet.merges(), "merges")
        fleet.kill(2)
        seen = len(fleet.merges())
        fleet.advance(0, 3)
        fleet.advance(1, 3)
        fleet.until(lambda: [0, 1] in fleet.merges()[seen:], "a merge without it")
        seen = len(fleet.merges())
        fleet.start(2)
        fleet.advance(2, 6)
        fleet.until(lambda: [0, 1, 2] in fleet.merges()[seen:], "a merge with it")
        fleet.stop()

    assert ledger(fleet, capsys) == [2 * fleet.rounds(seat)[-1]["step"] for seat in range(3)]
    (resume,) = fleet.events(2, "resume")
    assert resume["from_step"] % 5 == 0
    assert 0 <= fleet.events(2, "rl_state")[-1]["repeated_rounds"] <= resume["lost_steps"] + 1
    for seat in (1, 2):
        torch.testing.assert_close(weights(fleet, seat), weights(fleet, 0), atol=0, rtol=0)


@pytest.mark.slow(reason="starts three islands and scores their result")
def test_async_islands_end_early_and_join_late_and_the_merged_policy_is_scored(tmp_path, model):
    flags = (PAIRS, "--lr=1e-2", "--val-data=held_out.jsonl", "--rl-eval-every=0")
    with Fleet(tmp_path / "run", model, 3, "async", "--rl-rounds=30", *flags) as fleet:
        fleet.start_syncer(awaited=2)
        fleet.start(0, SLOW)
        fleet.start(1, "--reward-function=rewards:always", "--rl-no-variance-rounds=2")
        fleet.until(lambda: fleet.merges().count([0]) >= 24, "merges after the early end")
        fleet.start(2, SLOW)
        fleet.expect_success()
    counts = [len(fleet.rounds(seat)) for seat in range(3)]
    # The others take over all but the round that the second island would have made next.
    assert counts[1] == 2 and 89 <= sum(counts) <= 92 and "nothing was learned" in fleet.logs()

    adapter = fleet.island(0) / "adapter"
    with Fleet(tmp_path / "judge", model, 1, "async", "--rl-rounds=1", SLOW, *flags) as judge:
        judge.start(0, f"--resume-from={adapter}", "--allow-weights-only", "--prompt-format=text")
        judge.expect_success()
    before, after = fleet.events(0, "rl_eval")
    manifest = json.loads((adapter / "yeto_manifest.json").read_text())
    assert manifest["rl"]["heldout_reward"] == after["reward"] != before["reward"]
    assert after["reward"] == judge.events(0, "rl_eval")[0]["reward"]
    assert digests(fleet, 0)[counts[0]] == digests(fleet, 1)[2] == digests(fleet, 2)[counts[2]]


@VARIANT
def test_a_killed_async_island_counts_the_merged_rounds_that_it_trains_again(tmp_path, model):
    with Fleet(tmp_path / "run", model, 2, "async", ENDLESS, PAIRS, SLOW, "--lr=3e-4") as fleet:
        fleet.start_syncer(awaited=1)
        fleet.start(0)
        fleet.advance(0, 4)
        fleet.kill(0)
        trained = len(fleet.rounds(0))
        fleet.start(0)
        fleet.advance(0, 1)
        fleet.stop()
    assert abs(fleet.events(0, "rl_state")[-1]["repeated_rounds"] - trained) <= 1
    assert "rounds that the syncer already has are trained again" in fleet.logs()


@pytest.mark.slow(reason="many restarts")
def test_strict_islands_hold_one_policy_whenever_one_or_the_syncer_is_killed(
    tmp_path, model, capsys
):
    flags = (ENDLESS, PAIRS, KEEP, *MIXED, "--rl-cut-every=4", "--rl-mini-batches=2")
    with Fleet(tmp_path / "run", model, 3, "strict", *flags) as fleet:
        fleet.start_syncer()
        for seat in range(3):
            fleet.start(seat)
        for seat in (1, 0, None, 2, 1, None, 0):
            fleet.advance(0, 3)
            if seat is None:
                fleet.syncer.kill()
                fleet.syncer.wait()
                fleet.start_syncer("--resume")
            else:
                fleet.kill(seat)
                fleet.start(seat)
        fleet.advance(0, 3)
        fleet.stop()
    found = [digests(fleet, seat) for seat in range(3)]
    versions = set().union(*found)
    assert len(versions) > 20
    assert all(len({one[v] for one in found if v in one}) == 1 for v in versions)
    assert ledger(fleet, capsys) == [2 * max(one) for one in found]


@pytest.mark.slow(reason="restarts a trainer")
def test_a_run_ends_when_more_rewards_fail_than_the_limit_allows(tmp_path, model):
    """About 7 % fail, which the default limit allows."""
    flags = ("--rl-rounds=4", "--rollout-batch-size=16", "--reward-function=rewards:mixed")
    with Fleet(tmp_path / "run", model, 1, "async", "--lr=3e-4", *flags) as fleet:
        fleet.start(0, "--reward-max-failures=1")
        fleet.trainers[0].join()
        assert fleet.trainers[0].exitcode == 65 and len(fleet.rounds(0)) < 4
        assert "more than --reward-max-failures allows" in fleet.logs()
        fleet.start(0)
        fleet.expect_success()
    assert fleet.rounds(0)[-1]["step"] == 4


def test_a_rollout_island_serves_another_trainer_only_while_its_own_needs_nothing(tmp_path):
    stores, now = [trainer_store(None, tmp_path, None, seat) for seat in range(3)], 0
    attachment = Attachment(stores, 1, 4, lambda: now)

    def after(seconds, *demanding):
        nonlocal now
        for _ in range(seconds):
            now += 1
            for seat in demanding:
                stores[seat].put("demand.json", str(now).encode())
            attachment.poll()
        return attachment.trainer

    assert after(5, 0, 1, 2) == after(30, 0, 2) == 1
    assert after(5, 0, 2) == 0
    assert after(40, 2) == 2
    assert after(100) == 2
    assert after(1, 1, 2) == 1
