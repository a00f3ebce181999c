# SPDX-License-Identifier: Apache-2.0
"""When --rl-elastic moves devices, which splits it may use, and how the split is saved."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.rl.elastic.link import fewest_ranks
from yeto.rl.elastic.planner import Planner, Totals
from yeto.rl.elastic.splits import allowed_splits, check_elastic, load_split
from yeto.rl.trainers import choose_backend


def options_of(flags="", out="o"):
    line = "--training-mode=rl --model=m --data=d --rl-elastic --device=cuda --rl-backend=native"
    return parse([*f"{line} --ranks=4 --rl-rollout-gpus=4 {flags}".split(), f"--out-dir={out}"])


class Island:
    """Eight devices whose rounds take the given times."""

    def __init__(self, ranks=4, cost=10, age=2):
        self.ranks, self.splits, self.left = ranks, range(1, 8), 1000
        self.planner = Planner(8, age)
        self.planner.cost_s = cost
        self.totals = Totals(0, 0, 0, 0, 0, 0)
        self.observe()

    def observe(self, *added):
        sums = (a + b for a, b in zip(vars(self.totals).values(), added or [0] * 6, strict=True))
        self.totals = Totals(*sums)
        return self.planner.observe(self.totals, self.ranks, self.splits, self.left)

    def decide(self, seconds, train_s, engine_s, tokens=100):
        """Runs rounds until the next decision, and follows it."""
        while not (decision := self.observe(seconds, 1, tokens, train_s, 0, engine_s)):
            pass
        if decision.ranks != self.ranks:
            self.ranks = decision.ranks
            self.planner.cool_down()
            self.observe()
        return decision


@pytest.mark.parametrize(
    ("train_s", "engine_s", "ranks", "saving"),
    [(60, 20, 6, 20), (20, 60, 2, 20), (60, 36, 5, 12), (60, 1, 6, 20), (60, 44, 4, 4 / 3)],
)
def test_devices_go_to_the_side_that_is_waited_for(train_s, engine_s, ranks, saving):
    decision = Island().decide(60, train_s, engine_s)
    assert (decision.ranks, decision.gain_s) == (ranks, pytest.approx(1000 * saving))
    waits = (decision.trainer_waits, decision.engines_wait)
    assert waits == pytest.approx((1 - train_s / 60, 1 - engine_s / 60))


@pytest.mark.parametrize(("left", "ranks"), [(5, 4), (6, 6)])
def test_a_move_must_pay_for_itself_in_the_remaining_rounds(left, ranks):
    island = Island(cost=110)
    island.left = left
    assert island.decide(60, 60, 20).ranks == ranks


def test_a_smaller_trainer_can_work_while_the_longest_responses_finish():
    decision = Island().decide(200, 105, 125)
    assert (decision.ranks, decision.gain_s) == (3, pytest.approx(1000 * (125 - 100)))


def test_waiting_for_a_third_party_moves_nothing():
    assert Island().decide(600, 60, 20).ranks == 4


def test_sides_that_take_turns_are_added_up():
    assert Island(age=0).decide(90, 60, 30).ranks == 4
    assert Island(age=0).decide(65, 60, 5).ranks == 6


def test_only_allowed_splits_are_chosen_even_if_they_are_far():
    island = Island(ranks=5)
    island.splits = [2, 5]
    assert island.decide(60, 5, 60).ranks == 2


@pytest.mark.parametrize(("cost", "rounds"), [(10, 3 + 6), (6000, 3 + 100)])
def test_the_cool_down_lasts_several_rounds_and_as_long_as_a_move(cost, rounds):
    island = Island(cost=cost)
    assert island.decide(60, 60, 20).ranks == 6
    island.decide(60, 5, 60, tokens=500)
    assert island.totals.rounds == 2 * rounds


def test_a_move_that_made_rounds_slower_is_undone_and_not_repeated_until_the_load_changes():
    island = Island()
    island.splits = [2, 4, 6]
    assert island.decide(60, 60, 20).ranks == 6
    assert island.decide(70, 70, 40).ranks == 6  # This may be noise.
    assert island.decide(80, 80, 40).ranks == 4
    assert [island.decide(60, 60, 20).ranks for _ in range(3)] == [4] * 3
    assert island.decide(90, 90, 20).ranks == 6


def test_a_round_that_takes_far_longer_than_before_is_not_waited_for():
    island = Island(ranks=7)
    assert island.decide(20, 20, 10).ranks == 7
    waits = [island.observe(100, 0, 0, 0, 0, 100) for _ in range(3)]
    assert waits[:2] == [None, None] and waits[2].ranks == 4


@pytest.mark.parametrize(
    ("flags", "splits"),
    [
        ("", [1, 2, 3, 4, 5, 6, 7]),
        ("--shard=fsdp", [2, 3, 4, 5, 6, 7]),
        ("--rollout-num-gpus-per-engine=2", [2, 4, 6]),
        ("--tensor-parallel=2 --ranks=6", [2, 4, 6, 8]),
    ],
)
def test_splits_leave_whole_engines_and_fit_the_layout(flags, splits):
    assert allowed_splits(options_of(flags)) == splits


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--rollout-num-gpus-per-engine=4", "no other way to split"),
        ("--rollout-url=http://127.0.0.1:1", "cannot start and stop"),
        ("--optimizer=adamw-8bit", "adamw-8bit"),
        ("--device=cpu --threads=8", "remove --threads"),
        ("--rl-backend=miles --island-backend=megatron", "megatron does not support --rl-elastic"),
    ],
)
def test_what_cannot_move_is_refused(flags, reason):
    with pytest.raises(YetoError) as refusal:
        choose_backend(options_of(flags))
        check_elastic(options_of(flags))
    assert reason in refusal.value.text() and refusal.value.hint


@pytest.mark.parametrize(("gigabytes", "ranks"), [(None, 1), (400, 1), (80, 2), (40, 4)])
def test_the_trainer_keeps_the_devices_that_its_memory_needs(gigabytes, ranks, monkeypatch):
    """Full fine-tuning of 6.7 billion parameters holds 108 GB at 16 bytes each."""
    from yeto.backends.torch.cpu import Cpu

    card = gigabytes and SimpleNamespace(name="gpu", total_memory=gigabytes * 1e9)
    monkeypatch.setattr(Cpu, "properties", lambda *_: card)
    config = dict(model_type="llama", hidden_size=4096, intermediate_size=11008, vocab_size=32000)
    config |= dict(num_hidden_layers=32, num_attention_heads=32)
    model = SimpleNamespace(sharded=True)
    base = SimpleNamespace(config=config, tensors=None)
    trainer = SimpleNamespace(base=base, parameters=lambda: model)
    options = options_of("--device=cpu --tuning=full --dtype=bf16")
    assert fewest_ranks(options, trainer) == ranks
    config.clear()  # Nothing is known about this model.
    assert fewest_ranks(options, trainer) is None


def test_the_saved_split_holds_until_the_flags_change(tmp_path):
    options = options_of(out=tmp_path)
    saved = replace(load_split(options), ranks=6, enabled=False)
    saved.save(tmp_path)
    assert load_split(options) == saved
    changed = load_split(options_of("--ranks=3 --rl-rollout-gpus=5", tmp_path))
    assert (changed.ranks, changed.enabled) == (3, True)
    file = tmp_path / "split.json"
    file.write_text(file.read_text().replace("split/1", "split/2"))
    with pytest.raises(YetoError, match="yeto.rl.split/2"):
        load_split(options)


VALUES = st.none() | st.booleans() | st.integers(-1, 9) | st.text(max_size=2) | st.just([4, 8])


@settings(derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.binary(max_size=20) | st.dictionaries(st.sampled_from(["ranks", "enabled", "x"]), VALUES))
def test_a_damaged_split_is_refused_or_gives_an_allowed_one(tmp_path, content):
    if isinstance(content, dict):
        content = json.dumps({"schema": "yeto.rl.split/1", "launched": [4, 8], **content}).encode()
    (tmp_path / "split.json").write_bytes(content)
    try:
        assert load_split(options_of(out=tmp_path)).ranks in range(1, 8)
    except YetoError as error:
        assert error.code == "E_DAMAGED" and error.hint
