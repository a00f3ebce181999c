# SPDX-License-Identifier: Apache-2.0
"""Async trainers take over the rounds of islands that are slow, lost or never join."""

import json
from collections import Counter

from shared.rl.rl_runs import lab, numpy_rl  # noqa: F401

from yeto._reports import Note, StepReport
from yeto.rl.rounds.shares import Shares

ROUNDS = 12


class World:
    """Islands that make rounds in simulated time, and the syncer's note."""

    def __init__(self, *round_s, covers_epochs=True):
        self.round_s, self.covers_epochs = round_s, covers_epochs
        self.text, self.now, self.trained = b"", 0.0, []
        self.islands, self.ends = {}, {}

    def write_note(self, term, revision, durable, text):
        self.text = text.encode()

    def join(self, seat, state=None, rounds=0):
        self.islands[seat] = Shares(seat, len(self.round_s), ROUNDS, self.covers_epochs)
        if state is not None:
            self.islands[seat].restore(json.loads(json.dumps(state)), rounds)
        self._plan(seat)

    def lose(self, seat):
        del self.islands[seat], self.ends[seat]

    def run(self, until=1e9, pushes=True):
        while self.ends and min(self.ends.values()) <= until:
            seat = min(self.ends, key=self.ends.get)
            self.now = self.ends.pop(seat)
            self.trained.append((seat, self.islands[seat].next_round))
            self.islands[seat].count_round(self.round_s[seat], pushes)
            self._plan(seat)

    def repeated(self):
        """Also checks that no round is missing."""
        counts = Counter(number for _, number in self.trained)
        assert counts.keys() == {(s, k) for s in range(len(self.round_s)) for k in range(ROUNDS)}
        return {number for number, count in counts.items() if count > 1}

    def _plan(self, seat):
        report = StepReport(live=list(self.islands), note=Note(1, 0, 0, False, self.text))
        self.islands[seat].plan(report, self)
        if self.islands[seat].left:
            self.ends[seat] = self.now + self.round_s[seat]


def test_islands_of_any_speed_finish_together_and_train_each_round_once():
    for round_s in (1, 1), (1, 6), (6, 1), (1, 1, 3), (8, 4, 2, 1):
        world = World(*round_s)
        for seat in range(len(round_s)):
            world.join(seat)
        world.run()
        assert not world.repeated()
        best = ROUNDS * len(round_s) / sum(1 / one for one in round_s)
        assert world.now <= best + max(round_s) / 2, round_s


def test_a_fast_island_that_has_stopped_keeps_only_its_next_round():
    world = World(8, 1)
    world.join(0)
    world.join(1)
    world.run(until=2)
    del world.ends[1]  # It stays connected.
    world.run()
    assert {k for _, (share, k) in world.trained if share == 1} == set(range(ROUNDS)) - {2}


def test_a_lost_islands_rounds_are_trained_from_its_last_push():
    world = World(1, 1)
    world.join(0)
    world.join(1)
    world.run(until=3)
    world.run(until=5, pushes=False)
    world.lose(1)
    world.run()
    assert world.repeated() == {(1, 3), (1, 4)}


def test_an_island_that_returns_to_rounds_that_are_taken_gets_others():
    world = World(1, 1)
    world.join(0)
    world.join(1)
    world.run(until=2)
    state = world.islands[1].state()
    world.lose(1)
    world.run(until=ROUNDS + 2)
    world.join(1, state)
    world.run()
    assert not world.repeated() and world.now == ROUNDS + 6


def test_a_snapshot_of_an_earlier_release_continues_in_its_own_share():
    world = World(1, 1)
    world.join(1, state={}, rounds=5)
    assert (world.islands[1].next_round, world.islands[1].left) == ((1, 5), ROUNDS - 5)


def test_a_limit_of_rounds_does_not_grow_by_the_places_that_stay_empty():
    world = World(1, 1, 1, covers_epochs=False)
    world.join(0)
    world.run()
    assert len(world.trained) == ROUNDS


def test_the_prompts_of_a_machine_that_never_joins_are_trained(numpy_rl):  # noqa: F811
    flags = ("--external-learners", "1", "--syncer-public-addr", "10.7.0.1:4000")
    run = numpy_rl.tiny("open", 1000, *flags, "--epochs", "0.16", "--rl-prompt-sampling=uniform")
    run.expect_end("SUCCEEDED")
    assert len(set(numpy_rl.scored.read_text().splitlines())) == 32
    status = run.status()
    assert (status["progress"], status["rl"]["round"]) == (1, 8)
    assert "ended_early" not in [one["code"] for one in status["problems"]]
    assert run.ledger()["balances"]
