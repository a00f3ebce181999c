# SPDX-License-Identifier: Apache-2.0
"""The PyTorch backend, which waits where a test wants to kill something.

After the evaluation of step N, it waits while the folder $YETO_TEST_GATES/N exists. While
$YETO_TEST_GATES/slow exists, each logged step takes a second longer."""

import os
import time
from pathlib import Path

from yeto.backends.torch.trainer import TRAINER as TRAINER
from yeto.learner.heartbeat import report_progress
from yeto.learner.reporting.metrics import Metrics

emit = Metrics.emit


def emit_and_wait(self, values):
    emit(self, values)
    gate = Path(os.environ["YETO_TEST_GATES"], str(values.get("at_step")))
    if values.get("event") == "eval" and gate.exists():
        (gate / str(os.getpid())).touch()
        while gate.exists():
            report_progress()
            time.sleep(0.05)
    if "event" not in values and gate.with_name("slow").exists():
        time.sleep(1)


Metrics.emit = emit_and_wait
