# SPDX-License-Identifier: Apache-2.0
"""The PyTorch backend, which waits where a test wants to kill something.

After the evaluation of step N, it waits while the folder $YETO_TEST_GATES/N exists. While
$YETO_TEST_GATES/slow exists, each logged step takes a second longer. The gate `last` is before
the last evaluation, and `best` before a best version is written. A write that fails creates the
file `refused`."""

import os
import time
from pathlib import Path

from yeto.backends.torch.trainer import TRAINER as TRAINER
from yeto.errors import YetoError
from yeto.learner.heartbeat import report_progress
from yeto.learner.island import Island
from yeto.learner.reporting.metrics import Metrics
from yeto.learner.versions import publish

emit, score, publish_artifact = Metrics.emit, Island._score, publish.publish_artifact


def gate_of(name):
    return Path(os.environ["YETO_TEST_GATES"], str(name))


def wait_at(name):
    if (gate := gate_of(name)).exists():
        (gate / str(os.getpid())).touch()
        while gate.exists():
            report_progress()
            time.sleep(0.05)


def emit_and_wait(self, values):
    emit(self, values)
    if values.get("event") == "eval":
        wait_at(values.get("at_step"))
    if "event" not in values and gate_of("slow").exists():
        time.sleep(1)


def wait_and_score(self, when, *more):
    if when == "after":
        wait_at("last")
    return score(self, when, *more)


def wait_and_publish(out_dir, *more):
    if out_dir.name == "best":
        wait_at("best")
    try:
        return publish_artifact(out_dir, *more)
    except YetoError:
        gate_of("refused").touch()
        raise


Island._score, publish.publish_artifact = wait_and_score, wait_and_publish
Metrics.emit = emit_and_wait
