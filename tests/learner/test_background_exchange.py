# SPDX-License-Identifier: Apache-2.0
"""Exchanges and checkpoints as an accelerator makes them, with the CPU as that device.

The ranks are real processes, and so is the syncer.
"""

import os
import signal
import threading
import time
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT, variant
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.runs.syncer_process import Syncer
from shared.stranger.wire import key_of
from shared.training.forked_ranks import on_ranks, together
from shared.training.snapshots import counts

from yeto.backends.torch import _gradient_transfers, _pinned
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.optimizer import FIRST_SCALE, Optimizer
from yeto.learner.batches import Work
from yeto.learner.exchange import boundary as exchange
from yeto.learner.exchange.background import BackgroundExchange
from yeto.learner.exchange.flat_state import FlatState
from yeto.learner.options import parse
from yeto.learner.parameters import Slice
from yeto.learner.training.loop import TrainingLoop

CPU = torch.device("cpu")
SHAPES = {"a": (1, 8), "b": (9, 40), "c": (6, 30), "d": (5, 4)}
DELAY_STEPS = 3


@pytest.fixture(autouse=True)
def cpu_as_accelerator(monkeypatch):
    monkeypatch.setattr(TrainableModel, "is_on_accelerator", True)
    monkeypatch.setattr(exchange, "_BACKGROUND_FRAGMENT_VALUES", 1)
    monkeypatch.setattr(_gradient_transfers, "_BUCKET_VALUES_MIN", 100)


@pytest.fixture
def start_syncer(tmp_path):
    """Returns a new syncer for one island, and that island's flags."""
    started = []

    def start(*flags):
        (folder := tmp_path / f"run-{len(started)}").mkdir()
        started.append(syncer := Syncer(folder))
        syncer.start(*flags, learners="1", lease_ms="60000")
        (key := folder / "seat.key").touch(0o600)
        key.write_text(key_of(bytes.fromhex(syncer.token.read_text()), "yeto-seat-0").hex())
        return syncer, [
            f"--model={tmp_path}/model", f"--data={tmp_path}/rows.jsonl", f"--out-dir={folder}/out",
            f"--syncer=@{folder}/endpoint.json", f"--token-file={key}", "--run-id=r1", "--seat=0",
            "--seats=1", "--device=cpu", "--threads=1",
        ]  # fmt: skip

    yield start
    for syncer in started:
        syncer.process.kill()
        syncer.process.wait()


@pytest.fixture
def text_job(tmp_path):
    make_model(tmp_path / "model")
    write_rows(tmp_path / "rows.jsonl", [talk(f"Question {i}?", f"Answer {i}.") for i in range(48)])
    return ["--inner-lr=0.001", "--epochs=1", "--ranks=2"]


class CountingModel:
    """Weights that start at zero, and to which each step adds the same small integers."""

    def __init__(self, ranks, is_sliced=False):
        self.updates, slices = [], []
        for shape in SHAPES.values():
            update = (1.0 + torch.arange(shape[0] * shape[1]) % 7).view(shape)
            if is_sliced:
                parts = update.tensor_split(ranks.size)
                update = parts[ranks.rank]
                slices.append(Slice(shape, sum(map(len, parts[: ranks.rank])), len(update)))
            self.updates.append(update)
        self.tensors = [torch.nn.Parameter(torch.zeros_like(one)) for one in self.updates]
        self.trainable = TrainableModel(
            torch.nn.Module(), list(SHAPES), self.tensors, [], [], CPU, torch.float32, None, False,
            shards=object() if is_sliced else None, slices=slices,
        )  # fmt: skip
        self.steps = 0

    def step(self, boundary):
        with torch.no_grad():
            torch._foreach_add_(self.tensors, self.updates)
        self.steps += 1
        time.sleep(0.002)  # The syncer paces its rounds by the time of a step.
        return boundary.step(1)


def flat(tensors):
    return torch.cat([torch.as_tensor(one).detach().flatten() for one in tensors])


def delay_background_work(model):
    """Each piece of work begins only after more steps, or once the trainer waits for it. Returns
    the number of steps that each has taken."""
    start, finish, delays = BackgroundExchange.start, BackgroundExchange.finish, []

    def start_late(self, reads, writes, work):
        self.first_step, self.is_awaited = model.steps, threading.Event()

        def late_work():
            while model.steps < self.first_step + DELAY_STEPS and not self.is_awaited.wait(0.001):
                pass
            work()

        start(self, reads, writes, late_work)

    def finish_now(self):
        self.is_awaited.set()
        delays.append(model.steps - self.first_step)
        return finish(self)

    BackgroundExchange.start, BackgroundExchange.finish = start_late, finish_now
    return delays


def join(flags, model, ranks):
    signal.alarm(120)  # A rank that hangs must not outlive the test.
    options = parse([*flags, "--fragments=3", "--matrix-merge=avg"])
    boundary = exchange.connect(options, model.trainable, {}, ranks, exchange.SavedSession())
    boundary.wait_ready()
    return boundary


@pytest.mark.parametrize(
    ("size", "is_sliced", "codec"),
    [
        (3, True, "f32"),
        (2, False, "f32"),
        variant(2, True, "q4"),
        variant(2, True, "bf16"),
        variant(1, False, "q4"),
    ],
)
def test_every_step_is_merged_exactly_once(start_syncer, size, is_sliced, codec):
    """The outer step keeps half of each push. So the local and the global weights always add up to
    all steps, and the run ends with half of them."""
    syncer, flags = start_syncer(
        "--outer=sgd", "--outer-lr=0.5", "--total-steps=24", "--sync-interval-steps=6",
        f"--wire-dtype={codec}",
    )  # fmt: skip

    def train(ranks):
        model = CountingModel(ranks, is_sliced)
        delays = delay_background_work(model)
        boundary = join(flags, model, ranks)
        applied = 0
        while not (report := model.step(boundary)).draining:
            applied += len(report.applied)
            if not is_sliced:
                assert len(set(ranks.gather(flat(model.tensors).numpy().tobytes()))) == 1
            if model.steps % 7 == 0 and codec == "f32":
                saved = exchange.exchange_of(boundary)  # As for a snapshot.
                public = [np.empty(shape, np.float32) for shape in SHAPES.values()]
                if is_sliced:
                    public = [saved.rows[f"{name}/anchor"].float() for name in SHAPES]
                elif ranks.rank == 0:
                    boundary.public_values(public)
                else:
                    continue
                total = flat(model.tensors) + flat(public)
                assert torch.equal(total, model.steps * flat(model.updates))
        boundary.finalize()
        boundary.close()
        expected = model.steps / 2 * flat(model.updates)
        error = (flat(model.tensors) - expected).norm() / expected.norm()
        assert error <= (0 if codec == "f32" else 0.02)
        if ranks.rank == 0:
            assert applied >= 18 and max(delays) >= DELAY_STEPS

    assert on_ranks(size, train) == [0] * size
    assert syncer.wait() == 0, syncer.log()
    status = syncer.json("status.json")
    assert status["ledger"]["merged"] == 3 * status["run_tokens"]


def test_weights_that_are_not_finite_are_reset(start_syncer):
    _, flags = start_syncer("--sync-interval-steps=6")

    def train(ranks):
        model = CountingModel(ranks, is_sliced=True)
        delay_background_work(model)
        boundary = join(flags, model, ranks)
        model.tensors[1].detach()[0, 0] = np.nan
        while not model.step(boundary).resets:
            pass
        assert flat(model.tensors).isfinite().all()

    assert on_ranks(2, train) == [0, 0]


def test_lockstep_never_works_in_the_background(start_syncer):
    _, flags = start_syncer("--lockstep", "--total-steps=6", "--sync-interval-steps=3")

    def train(ranks):
        model = CountingModel(ranks, is_sliced=True)
        delays = delay_background_work(model)
        boundary = join(flags, model, ranks)
        assert [len(model.step(boundary).applied) for _ in range(5)] == [1] * 5
        assert not delays

    assert on_ranks(2, train) == [0, 0]


@pytest.mark.parametrize("failing_rank", [variant(0), 1])
def test_an_error_in_the_background_ends_the_island(start_syncer, capfd, failing_rank):
    _, flags = start_syncer("--sync-interval-steps=3")

    def fail(*_):
        raise MemoryError("no memory for the fragment")

    def train(ranks):
        model = CountingModel(ranks, is_sliced=True)
        boundary = join(flags, model, ranks)
        if ranks.rank == failing_rank:
            boundary._collect = fail
        while True:
            model.step(boundary)

    assert on_ranks(2, train) == [1, 1]
    assert "no memory for the fragment" in capfd.readouterr().err


@VARIANT
def test_a_sharded_island_is_preempted_and_resumes(start_syncer, text_job):
    syncer, flags = start_syncer("--sync-interval-steps=3", "--roster=fixed")
    flags += [*text_job, "--tuning=full", "--shard=fsdp", "--fragments=3", "--batch-examples=2"]
    assert together(flags, 2, end=12) == [81, 81]
    assert together(flags, 2) == [0, 0]
    assert syncer.wait() == 0, syncer.log()
    assert counts(syncer.folder / "out")["steps"] == 24
    assert syncer.json("status.json")["ledger"]["dropped"] == 0


class ScaledLoss:
    """The gradient of each weight is the batch's `gradient`."""

    def __init__(self, tensors):
        self._tensors = tensors

    def scale_gradients(self, factor):
        self._factor = factor

    def __call__(self, gradient):
        if gradient is None:
            raise torch.OutOfMemoryError
        loss = 1 + sum(tensor.sum() for tensor in self._tensors)
        loss.register_hook(lambda one: one * gradient * self._factor)
        return loss


def test_gradients_are_reduced_once_and_without_failed_micro_batches():
    def train(ranks):
        model = replace(CountingModel(ranks).trainable, dtype=torch.float16)
        options = replace(parse(["--model=m", "--data=d", "--out-dir=o"]), exchange="gradients")
        optimizer = Optimizer(model, ScaledLoss(model.tensors), options, ranks)
        transfers = _gradient_transfers.GradientTransfers(model, optimizer, ranks)
        reduced, sum_ = [], ranks.sum_
        ranks.sum_ = lambda values: (reduced.append(len(values)), sum_(values))

        def batch(gradient):
            return SimpleNamespace(targets=1, to=lambda _: gradient)

        def micro_batch(*by_rank):
            optimizer.accumulate([batch(by_rank[ranks.rank])])
            return optimizer.apply(Work(1, 1, 1.0), 0.0)

        assert micro_batch(100, 200).applied
        transfers.take_sum(0, None)  # The session discards it.
        assert micro_batch(1, 2).loss == 2
        overflow = micro_batch(50, np.inf)
        assert overflow.again and not overflow.applied
        assert optimizer.scale.value == FIRST_SCALE / 2
        if ranks.rank == 1:
            with pytest.raises(torch.OutOfMemoryError):
                optimizer.accumulate([batch(70), batch(None)])
        assert micro_batch(4, 8).applied
        buffer = transfers.pinned_buffers()[0]
        own = buffer if ranks.rank == 0 else None
        transfers.take_sum(buffer.nbytes, own)
        assert reduced[:4] == [2, 2, 2, 2] and sum(reduced[4:]) == model.trainable
        transfers.load_weights(buffer.nbytes, own)
        assert (flat(model.tensors) == 15).all()

    assert on_ranks(2, train) == [0, 0]


@VARIANT
@pytest.mark.parametrize(("codec", "limit"), [("f32", 0), ("bf16", 0), ("q4", 0.1)])
def test_direct_transfers_train_as_the_host_does(start_syncer, text_job, monkeypatch, codec, limit):
    """With q4, the gradient's rounding to bf16 moves some values to the next of the 16 codes."""

    def train():
        syncer, flags = start_syncer("--exchange=gradients", "--lockstep", f"--wire-dtype={codec}")
        job = ["--exchange=gradients", "--batch-examples=8", "--micro-batch-size=1"]
        assert together([*flags, *text_job, *job], 2) == [0, 0]
        adapter = load_file(syncer.folder / "out/adapter/adapter_model.safetensors")
        return flat(tensor for name, tensor in adapter.items() if "lora_B" in name)

    direct = train()
    monkeypatch.setattr(TrainableModel, "is_on_accelerator", False)
    expected = train()
    assert (direct - expected).norm() / expected.norm() <= limit


@VARIANT
@pytest.mark.parametrize("shard", ["ddp", "fsdp"])
def test_a_state_that_is_sent_during_later_steps_resumes_exactly(
    start_syncer, text_job, monkeypatch, shard
):
    job = [*text_job, "--exchange=none", "--tuning=full", f"--shard={shard}", "--batch-examples=8"]
    gather, train, has_trained_on = FlatState.gather, TrainingLoop._step, threading.Event()

    def gather_late(*arguments):
        has_trained_on.wait()
        gather(*arguments)

    def train_until_lost(loop, *step):
        if loop._state.counts.steps == 4:
            has_trained_on.set()
            assert loop._ranks.share(loop._parts.checkpointer.is_being_read)
            loop._parts.checkpointer.await_reader()
            assert loop._ranks.first(lambda: loop._exchange._session.await_state(60))
            os._exit(9)
        return train(loop, *step)

    steady, flags = start_syncer("--exchange=none")
    assert together([*flags, *job], 2) == [0, 0]
    resumed, flags = start_syncer("--exchange=none")
    with monkeypatch.context() as patch:
        patch.setattr(FlatState, "gather", gather_late)
        patch.setattr(TrainingLoop, "_step", train_until_lost)
        assert together([*flags, *job], 2) == [9, 9]
    assert together([*flags, *job], 2, end=3) == [81, 81]
    assert '"resume"' in (resumed.folder / "out/metrics.jsonl").read_text()
    assert together([*flags, *job], 2) == [0, 0]
    weights = "out/model/model.safetensors"
    assert (steady.folder / weights).read_bytes() == (resumed.folder / weights).read_bytes()


@pytest.mark.parametrize(
    ("host", "driver", "pinned"), [(1e9, 1e9, [8192, 4096]), (20e3, 1e9, [8192]), (1e9, 0, [])]
)
def test_pinning_stops_at_its_limit_or_at_a_failure(monkeypatch, host, driver, pinned):
    empty, blocks = torch.empty, []

    def allocate(size, dtype, pin_memory=False):
        if pin_memory:
            if size > driver:
                raise RuntimeError("CUDA error: out of memory")
            blocks.append(size)
        return empty(size, dtype=dtype)

    monkeypatch.setattr(torch, "empty", allocate)
    monkeypatch.setattr(_pinned, "host_bytes", lambda: host)
    device = SimpleNamespace(is_host=False, count=lambda: 1)
    monkeypatch.setattr(_pinned, "kind_of", lambda _: device)
    sizes = [0, 2100, 3, 2100, 2100, 2100]
    buffers = _pinned.pinned_bytes(sizes, object())
    for index, buffer in enumerate(buffers):
        buffer.fill_(index)
    assert [one.tolist() for one in buffers] == [[at] * size for at, size in enumerate(sizes)]
    assert blocks == pinned
