# SPDX-License-Identifier: Apache-2.0
"""The update: splits that change nothing, schedules by the run's progress, non-finite numbers."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from shared.training.loading import collate, load, make_options, random_adapter
from shared.training.updates import train

from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.optimizer import Optimizer
from yeto.errors import YetoError
from yeto.learner.batches import Step
from yeto.learner.options import parse
from yeto.learner.trainer import StepResult
from yeto.learner.training.non_finite import NonFiniteGuard
from yeto.learner.training.schedule import Budget, Curve, Schedule
from yeto.tasks.causal_lm.loss import Batch, TargetLoss


def cut(rows: Sequence[Any], sizes: list[int]) -> list[Sequence[Any]]:
    ends = np.cumsum(sizes).tolist()
    return [rows[end - size : end] for size, end in zip(sizes, ends, strict=True)]


@pytest.mark.parametrize("split", [[1] * 5, [2, 3]])
def test_an_update_does_not_depend_on_how_its_rows_are_split(
    llama_folder: Path, rows_file: Path, split: list[int]
) -> None:
    options = make_options(llama_folder, rows_file)
    updates = []
    for sizes in ([5], split):
        adapted, loss, rows = load(options)
        random_adapter(adapted)
        optimizer = Optimizer(adapted, loss, options)
        result = train(optimizer, cut(rows[:5], sizes), 0.01)
        moments = [optimizer.inner.state[t]["exp_avg"].clone() for t in adapted.tensors]
        updates.append((result, moments, [t.detach().clone() for t in adapted.tensors]))
    (one, one_moments, one_values), (two, two_moments, two_values) = updates
    assert two.targets == one.targets and two.tokens == one.tokens
    assert two.loss == pytest.approx(one.loss, rel=1e-6)
    assert two.grad_norm == pytest.approx(one.grad_norm, rel=1e-6)
    # AdamW's first moment is a tenth of the gradient, so its error is the gradient's.
    whole = math.sqrt(sum(float(m.square().sum()) for m in one_moments))
    apart = math.sqrt(
        sum(float((a - b).square().sum()) for a, b in zip(one_moments, two_moments, strict=True))
    )
    assert apart <= 1e-6 * whole
    for a, b in zip(one_values, two_values, strict=True):
        torch.testing.assert_close(a, b, rtol=1e-5, atol=1e-4)


def test_a_micro_batch_without_targets_adds_nothing(llama_folder: Path, rows_file: Path) -> None:
    options = make_options(llama_folder, rows_file)
    results = []
    for with_empty in (False, True):
        adapted, loss, rows = load(options)
        none = torch.zeros(0, dtype=torch.int64)
        bare = replace(collate(rows[1:2]), positions=none, labels=none, weights=None)
        optimizer = Optimizer(adapted, loss, options)
        optimizer.accumulate([collate(rows[:1]), *([bare] if with_empty else [])])
        results.append(optimizer.apply(Step(rows[:1]).work, 0.01))
    assert results[0].loss == results[1].loss and results[0].grad_norm == results[1].grad_norm


def test_clipping_bounds_the_gradient(llama_folder: Path, rows_file: Path) -> None:
    options = make_options(llama_folder, rows_file, "--clip", "0.001")
    adapted, loss, rows = load(options)
    optimizer = Optimizer(adapted, loss, options)
    result = train(optimizer, [rows[:2]], 0.01)
    assert result.clipped and result.grad_norm > 0.001
    moments = [optimizer.inner.state[t]["exp_avg"] for t in adapted.tensors]
    norm = 10 * math.sqrt(sum(float(moment.square().sum()) for moment in moments))
    assert norm == pytest.approx(0.001, rel=1e-4)


def test_sgd_moves_along_the_gradient(llama_folder: Path, rows_file: Path) -> None:
    options = make_options(llama_folder, rows_file, "--optimizer", "sgd", "--clip", "1e9")
    adapted, loss, rows = load(options)
    random_adapter(adapted)
    before = [t.detach().clone() for t in adapted.tensors]
    result = train(Optimizer(adapted, loss, options), [rows[:3]], 0.5)
    moved = sum(
        float((a - b).double().square().sum()) for a, b in zip(before, adapted.tensors, strict=True)
    )
    assert math.sqrt(moved) == pytest.approx(0.5 * result.grad_norm, rel=1e-3)


def test_only_matrices_decay(llama_folder: Path, rows_file: Path) -> None:
    options = make_options(llama_folder, rows_file, "--weight-decay", "0.1")
    adapted, loss, _ = load(options)
    embedding = adapted.model.get_input_embeddings().weight
    norm = next(p for n, p in adapted.model.named_parameters() if n.endswith("norm.weight"))
    every = replace(adapted, tensors=[*adapted.tensors, embedding, norm])
    groups = Optimizer(every, loss, options).inner.param_groups
    decay = {id(p): group["weight_decay"] for group in groups for p in group["params"]}
    assert decay[id(embedding)] == decay[id(norm)] == 0.0
    assert {decay[id(t)] for t in adapted.tensors} == {0.1}


def test_what_an_optimizer_needs_is_refused_by_name(llama_folder: Path, rows_file: Path) -> None:
    options = make_options(llama_folder, rows_file, "--optimizer", "adamw-8bit")
    adapted, loss, _ = load(options)
    with pytest.raises(YetoError, match="adamw-8bit needs a CUDA device") as caught:
        Optimizer(adapted, loss, options)
    assert caught.value.exit_code == 64
    for later in ("lion", "adafactor"):
        with pytest.raises(YetoError, match=f'"{later}" is not in this build'):
            parse(["--model", "m", "--data", "d", "--out-dir", "o", "--optimizer", later])


# ---- schedule


def curve(kind: str) -> Curve:
    return Curve(kind, warmup=0.1, least=0.2, decay=0.3)


@pytest.mark.parametrize(
    "kind, shares",
    [
        ("cosine", [0, 0.5, 1, 0.6, 0.2]),
        ("linear", [0, 0.5, 1, 0.6, 0.2]),
        ("constant", [0, 0.5, 1, 1, 1]),
        ("wsd", [0, 0.5, 1, 1, 0.2]),
    ],
)
def test_curves_rise_and_fall(kind: str, shares: list[float]) -> None:
    at = [curve(kind).share(q) for q in (0, 0.05, 0.1, 0.55, 1)]
    assert at == pytest.approx(shares)
    assert curve("wsd").share(0.85) == pytest.approx(0.6)
    assert Curve("cosine", 1.0, 0.1, 0.2).share(1.0) == 1.0, "all warm-up is no division by zero"


def schedule(budget: Budget, *flags: str) -> Schedule:
    line = ["--model", "m", "--data", "d", "--out-dir", "o", "--inner-lr", "1", "--warmup", "0"]
    made = Schedule(parse([*line, "--schedule", "linear", "--min-lr-ratio", "0", *flags]), budget)
    made.restore({**made.state(), "fresh_steps": 20})
    return made


def test_the_rate_follows_the_tokens_of_the_whole_run() -> None:
    ours = schedule(Budget(tokens=1000))
    assert ours.rate(100) == pytest.approx(0.95), "the middle of the step"
    ours.trained(100)
    ours.heard(500, 0)  # the other islands were quicker
    assert ours.rate(0) == pytest.approx(0.5)
    ours.trained(100)
    assert ours.rate(0) == pytest.approx(0.4), "own tokens count until the syncer is heard again"
    ours.heard(0, 0)  # a syncer that came back knows less
    assert ours.rate(0) == pytest.approx(0.4), "progress never falls"
    ours.heard(5000, 0)
    assert ours.rate(100) == 0.0


def test_a_late_island_takes_the_rate_of_the_others() -> None:
    early, late = schedule(Budget()), schedule(Budget())
    early.join(0, 0, 40)
    for rounds in range(31):
        early.trained(10)
        early.heard(10 * rounds, rounds)
    late.join(300, 30, 40)
    assert late.rate(10) == early.rate(10) == pytest.approx(0.25)


@pytest.mark.parametrize(("rounds", "rate"), [(2, 1), (100, 0.05)])
def test_a_run_that_counts_rounds_learns_before_its_first_merge(rounds, rate):
    options = parse("--model=m --data=d --out-dir=o --inner-lr=1 --warmup=10".split())
    assert rates_of(Schedule(options, Budget(rounds=rounds)), 2) == pytest.approx([rate] * 2)


def test_a_run_without_an_end_trains_at_the_peak_rate() -> None:
    line = ["--model", "m", "--data", "d", "--out-dir", "o", "--inner-lr", "1"]
    assert rates_of(Schedule(parse(line), Budget()), 2) == [1, 1]


def rates_of(made: Schedule, steps: int) -> list[float]:
    rates = []
    for _ in range(steps):
        rates.append(made.rate(10))
        made.trained(10)
    return rates


def with_warmup_steps(steps: int, budget: Budget) -> Schedule:
    line = "--model m --data d --out-dir o --lr 1 --schedule linear --min-lr-ratio 0"
    return Schedule(parse([*line.split(), f"--warmup-steps={steps}"]), budget)


def test_warmup_steps_reach_the_peak_and_the_decay_starts_there() -> None:
    whole = rates_of(with_warmup_steps(4, Budget(tokens=100)), 10)
    assert whole == pytest.approx([0.25, 0.5, 0.75, 1, *((6.5 - i) / 6.5 for i in range(1, 7))])
    assert rates_of(with_warmup_steps(0, Budget()), 2) == [1, 1]
    for stop in (2, 6):
        before, after = (with_warmup_steps(4, Budget(tokens=100)) for _ in range(2))
        rates_of(before, stop)
        after.restore(before.state())
        assert rates_of(after, 10 - stop) == whole[stop:]


def test_a_late_island_warms_up_to_the_rate_of_the_others() -> None:
    early, late = (with_warmup_steps(4, Budget(tokens=200)) for _ in range(2))
    late.join(100, 0, 0)
    assert rates_of(late, 10)[3:] == pytest.approx(rates_of(early, 20)[13:])


def test_a_schedule_goes_on_where_it_was() -> None:
    one = schedule(Budget(tokens=900, local_steps=50))
    for _ in range(7):
        one.trained(33)
        one.heard(50, 0)
    two = schedule(Budget(tokens=900, local_steps=50))
    two.restore(one.state())
    assert two.rate(33) == one.rate(33) and two.state() == one.state()
    longer = schedule(Budget(tokens=90_000))
    longer.restore(one.state())
    assert longer.progress < 0.01 < one.progress, "a longer run is not at its end yet"


@pytest.mark.parametrize(("total", "progress"), [(40, 1.0), (80, 0.5), (0, 0.0)])
def test_a_run_of_more_rounds_goes_on_in_its_middle(total: int, progress: float) -> None:
    ended, again = schedule(Budget()), schedule(Budget())
    ended.join(0, 40, 40)
    again.restore(ended.state())
    again.join(0, 40, total)
    assert again.progress == progress


# ---- numbers that are not finite


class PoisonedLoss(TargetLoss):
    """Multiplies loss and gradients by `factor` in the calls whose number is in `when`."""

    factor = float("nan")
    when: frozenset[int] = frozenset()
    calls = 0

    def __call__(self, batch: Batch) -> torch.Tensor:
        self.calls += 1
        value = super().__call__(batch)
        return value * self.factor if self.calls in self.when else value


@pytest.mark.parametrize("factor", [float("nan"), float("inf"), 1e38])
def test_a_non_finite_step_changes_nothing(
    llama_folder: Path, rows_file: Path, factor: float
) -> None:
    options = make_options(llama_folder, rows_file)
    adapted, _, rows = load(options)
    loss = PoisonedLoss(adapted.model)
    loss.factor, loss.when = factor, frozenset({4})
    optimizer = Optimizer(adapted, loss, options)
    assert train(optimizer, cut(rows[:2], [1, 1]), 0.01).applied
    values = [t.detach().clone() for t in adapted.tensors]
    state = {
        name: [optimizer.inner.state[t][name].clone() for t in adapted.tensors]
        for name in ("exp_avg", "exp_avg_sq", "step")
    }
    result = train(optimizer, cut(rows[2:4], [1, 1]), 0.01)
    assert not result.applied and result.tokens == 0 and result.targets == 0
    assert optimizer.steps == 1
    for before, tensor in zip(values, adapted.tensors, strict=True):
        assert torch.equal(before, tensor) and tensor.grad is None
    for name, tensors in state.items():
        for before, tensor in zip(tensors, adapted.tensors, strict=True):
            assert torch.equal(before, optimizer.inner.state[tensor][name])
    assert train(optimizer, cut(rows[2:4], [1, 1]), 0.01).applied


def bad_step(loss: float = float("nan")) -> StepResult:
    return StepResult(False, loss, float("nan"), False, 0.1, 0, 0)


def test_three_in_a_row_stop_with_the_rows() -> None:
    guard = NonFiniteGuard("skip")
    assert "rows f:1" in guard.bad(bad_step(), ("f:1",))
    assert "gradient norm" in guard.bad(bad_step(1.0), ("f:2",))
    guard.good()
    guard.bad(bad_step(), ("f:3",))
    guard.bad(bad_step(), ("f:4",))
    with pytest.raises(YetoError) as caught:
        guard.bad(bad_step(), ("f:5", "f:6"))
    assert caught.value.exit_code == 80
    assert caught.value.where == "rows f:3, f:4, f:5, f:6"
    assert guard.skipped == 5


def test_ten_in_a_thousand_stop() -> None:
    guard = NonFiniteGuard("skip")
    for _ in range(9):
        guard.bad(bad_step(), ("f:1",))
        for _ in range(100):
            guard.good()
    with pytest.raises(YetoError):
        guard.bad(bad_step(), ("f:1",))
    calm = NonFiniteGuard("skip")
    for _ in range(30):
        calm.bad(bad_step(), ("f:1",))
        for _ in range(150):
            calm.good()
    assert calm.skipped == 30


def test_policy_stop_ends_at_once() -> None:
    with pytest.raises(YetoError) as caught:
        NonFiniteGuard("stop").bad(bad_step(), ("f:9",))
    assert caught.value.exit_code == 80 and "f:9" in caught.value.where


# ---- memory


def test_out_of_memory_halves_the_micro_batch_and_repeats_the_step(
    llama_folder: Path, rows_file: Path
) -> None:
    options = make_options(llama_folder, rows_file, "--lora-dropout", "0.3")

    class Small(TargetLoss):
        """A device that holds two rows."""

        most = 2
        seen: list[int] = []

        def __call__(self, batch: Batch) -> torch.Tensor:
            self.seen.append(batch.ids.shape[0])
            if batch.ids.shape[0] > self.most:
                torch.rand(7)  # what was drawn before it failed
                raise torch.OutOfMemoryError("no room")
            return super().__call__(batch)

    updates = []
    for size in (8, 2):
        adapted, _, rows = load(options)
        optimizer = Optimizer(adapted, Small(adapted.model), options)
        passes = MicroBatches(size, collate)
        torch.manual_seed(1)
        passes.run(optimizer, rows[:5])
        result = optimizer.apply(Step(list(rows[:5])).work, 0.01)
        assert result.applied and (passes.size, passes.halved) == (2, 2 if size == 8 else 0)
        updates.append((result.loss, [t.detach().clone() for t in adapted.tensors]))
    assert updates[0][0] == updates[1][0], "dropout was drawn again, the same"
    assert all(torch.equal(a, b) for a, b in zip(updates[0][1], updates[1][1], strict=True))
    Small.most = 0
    with pytest.raises(YetoError, match="out of memory with micro-batch size 1"):
        passes.run(optimizer, rows[:5])


def test_the_micro_batch_is_what_fits_with_the_longest_rows(
    llama_folder: Path, rows_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A device that holds `room` tokens, three times as many if blocks are computed again."""
    now = {"room": 100, "light": False}

    class Device(TargetLoss):
        def __call__(self, batch: Batch) -> torch.Tensor:
            if batch.ids.numel() > (3 if now["light"] else 1) * now["room"]:
                raise torch.OutOfMemoryError("no room")
            return super().__call__(batch)

    def lighten() -> bool:
        was, now["light"] = now["light"], True
        return not was

    options = make_options(llama_folder, rows_file, "--lora-dropout", "0.3")
    adapted, _, rows = load(options)
    longest = sorted(rows, key=lambda row: row.tokens, reverse=True)[:8]
    length = longest[0].tokens
    optimizer = Optimizer(adapted, Device(adapted.model), options)
    passes = MicroBatches(1, collate, lighten=lighten)
    assert passes.find_size(optimizer, longest) == 8, "a host is not tried out"
    monkeypatch.setattr(Optimizer, "device", torch.device("meta"))
    values = [t.detach().clone() for t in adapted.tensors]
    state = torch.get_rng_state()
    cases = ((4 * length, 4, False), (length, 1, False), (length // 2, 1, True))
    for room, size, lightened in cases:
        now.update(room=room, light=False)
        assert passes.find_size(optimizer, longest) == size
        assert now["light"] == lightened
    now.update(room=5 * length, light=False)
    assert passes.find_size(optimizer, longest[:6]) == 3 and not now["light"]
    now.update(room=1, light=False)
    with pytest.raises(YetoError, match="out of memory with micro-batch size 1"):
        passes.find_size(optimizer, longest)
    assert torch.equal(state, torch.get_rng_state()) and not optimizer.inner.state
    for before, tensor in zip(values, adapted.tensors, strict=True):
        assert torch.equal(before, tensor) and tensor.grad is None
    now.update(room=length // 2, light=False)
    passes.run(optimizer, longest[:1])
    assert now["light"], "also where the size was given, and memory ends in a step"
