# SPDX-License-Identifier: Apache-2.0
"""A real PyTorch learner behind a slow link loses its machine. The weights are compared with those
of an undisturbed run."""

import math
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.models.chat_fixtures import make_model, write_rows
from shared.runs.counting_island import key_of
from shared.runs.faults import WEIGHTS
from shared.runs.mixed_fleets import sums
from shared.runs.slow_link import SlowLink
from shared.runs.syncer_process import WAIT_S, Syncer, until

from yeto.learner.reporting.metrics import read_metrics

pytestmark = pytest.mark.slow(reason="starts PyTorch several times")

STEPS = 12
# A backend that gets a preemption notice after step 5. FAULT says what else happens.
NOTICED = """
import os, signal, time
from yeto.backends.torch.optimizer import Optimizer
from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.data.feed import Feed
from yeto.learner.snapshots.snapshot import Writer

def before_call(owner, name, number, action):
    method, calls = getattr(owner, name), []
    def counted(*arguments):
        calls.append(1)
        if len(calls) == number:
            action()
        return method(*arguments)
    setattr(owner, name, counted)

def notice():
    os.kill(os.getpid(), signal.SIGTERM)

def hang():
    time.sleep(600)

if os.environ["FAULT"] == "endless step":
    before_call(TorchTrainer, "step", 5, lambda: time.sleep(2))
    before_call(TorchTrainer, "step", 6, notice)
    before_call(TorchTrainer, "step", 6, lambda: before_call(Optimizer, "apply", 1, hang))
else:
    before_call(Feed, "next", 6, notice)
    before_call(Writer, "_write", 1, hang)
TRAINER = TorchTrainer
"""


class Run:
    def __init__(self, folder, flags):
        folder.mkdir(exist_ok=True)
        self.folder, self.flags, self.machines = folder, flags, []
        self.syncer = Syncer(folder)
        self.syncer.start(exchange="none", learners="1", description="description.safetensors")
        self.link = SlowLink(folder)
        (folder / "seat.key").touch(0o600)
        token = bytes.fromhex(self.syncer.token.read_text())
        (folder / "seat.key").write_text(key_of(token, "yeto-seat-0").hex())
        (folder / "noticed.py").write_text(NOTICED)

    def start_machine(self, fault=""):
        self.out = self.folder / f"machine-{len(self.machines)}"
        command = [
            sys.executable, "-m", "yeto.learner", *self.flags, f"--out-dir={self.out}",
            "--syncer=@link/endpoint.json", "--run-id=r1", "--seat=0", "--token-file=seat.key",
            "--exchange=none", "--run-dir=.", f"--local-steps={STEPS}", "--log-every=1",
            *(["--island-backend=noticed"] if fault else []),
        ]  # fmt: skip
        env = os.environ | {"FAULT": fault}
        self.machines.append(
            subprocess.Popen(command, cwd=self.folder, env=env, start_new_session=True)
        )

    def lose_machine(self):
        for machine in self.machines:
            if machine.poll() is None:
                os.killpg(machine.pid, signal.SIGKILL)
            machine.wait()
        self.link.drop()
        self.link.allow(math.inf)

    def wait_for(self, condition, what):
        until(lambda: condition() or self.machines[-1].poll() is not None, what)
        assert condition(), what

    def finish_on_new_machine(self):
        self.start_machine()
        assert self.machines[-1].wait(WAIT_S) == 0
        (weights,) = self.out.glob("*/*model.safetensors")
        return load_file(weights)

    def trained_steps(self):
        return [line["step"] for line in read_metrics(self.out / "metrics.jsonl") if "lr" in line]


@contextmanager
def running(folder, flags):
    run = Run(folder, flags)
    try:
        yield run
    finally:
        run.lose_machine()
        run.link.close()
        run.syncer.process.kill()
        run.syncer.wait()


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("job")
    rows = write_rows(folder / "rows.jsonl", sums((a, b) for a in range(12) for b in range(12)))
    return f"--model={make_model(folder / 'model')}", f"--data={rows}"


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory, job):
    with running(tmp_path_factory.mktemp("undisturbed"), job) as run:
        return run.finish_on_new_machine()


def test_a_last_upload_that_is_cut_after_the_weights_delivers_them(tmp_path, job, undisturbed):
    with running(tmp_path, job) as run:
        run.link.bytes_per_s = sum(one.nbytes for one in undisturbed.values()) / 5
        run.start_machine()
        run.wait_for(lambda: run.syncer.json("status.json")["durable_step"] == STEPS, "the weights")
        run.lose_machine()
        assert "cut_upload" in run.syncer.json("checkpoint/MANIFEST.json")
        done = run.syncer.call("export", "--checkpoint=checkpoint", "--out=exported")
        assert done.returncode == 0, done.stderr
        np.testing.assert_equal(load_file(tmp_path / "exported" / WEIGHTS), undisturbed)

        np.testing.assert_equal(run.finish_on_new_machine(), undisturbed)
        assert len(run.trained_steps()) < STEPS - 1
        exported, published = (
            run.syncer.json(f"{one}/yeto_manifest.json")["run"]
            for one in ("exported", run.out / "adapter")
        )
        assert exported["global_step"] == published["global_step"] == STEPS
        assert exported["tokens"] == published["tokens"] > 0


def preempt_and_finish(run, fault):
    run.start_machine(fault)
    run.wait_for(lambda: any(line.get("round") == 5 for line in run.syncer.tape()), "step 5")
    run.lose_machine()
    run.link.bytes_per_s = math.inf
    weights = run.finish_on_new_machine()
    assert run.trained_steps()[0] == 6
    return weights


@pytest.mark.parametrize("fault", ["endless snapshot", "endless step"])
def test_a_notice_uploads_the_last_step_at_once(tmp_path, job, undisturbed, fault):
    with running(tmp_path, job) as run:
        run.link.bytes_per_s = sum(one.nbytes for one in undisturbed.values())
        np.testing.assert_equal(preempt_and_finish(run, fault), undisturbed)


@pytest.mark.parametrize("sharding", [(), ("--shard=fsdp", "--tuning=full")], ids=["ddp", "fsdp"])
def test_two_ranks_upload_during_a_long_step(tmp_path, job, sharding):
    flags = *job, "--ranks=2", *sharding
    with running(tmp_path / "plain", flags) as plain, running(tmp_path / "noticed", flags) as run:
        np.testing.assert_equal(
            preempt_and_finish(run, "endless step"), plain.finish_on_new_machine()
        )
