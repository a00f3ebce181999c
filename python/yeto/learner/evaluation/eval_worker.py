# SPDX-License-Identifier: Apache-2.0
"""`--eval-worker`: a child of the island with a model of its own, which scores the values it gets.

Both ends are this file, and their pipes carry pickles: the flags once, then values for each score.
The child ends with its input, so it does not outlive an island that is killed.
"""

import io
import pickle
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import redirect_stdout, suppress
from dataclasses import replace
from typing import Any

import numpy as np

from yeto.bridge.rpc import take_stdout
from yeto.learner.checks.backend import find_backend
from yeto.learner.evaluation.scale import loss_scale, with_scale
from yeto.learner.evaluation.selection import open_metric
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.full_disk import protect_log
from yeto.learner.ranks import Ranks


class EvalWorker:
    """The island's end, for the trainer's thread. The process starts with the first score, so only
    an island that evaluates has one."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self.reference: list[np.ndarray] | None = None
        self._process: Any = None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="eval")

    def score(self, values: list[np.ndarray]) -> "Future[Any]":
        """The Score of the trained tensors with these values: float32, on the host, and left
        as they are until then. None if the process has died or cannot be started."""
        messages: list[Any] = [values]
        if self._process is None:
            command = [sys.executable, "-m", __name__]
            try:
                self._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
                )
            except OSError:
                return self._thread.submit(lambda: None)
            messages.insert(0, (self._options, self.reference))
        return self._thread.submit(self._ask, messages)

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._thread.shutdown()
            with suppress(OSError), self._process:
                self._process = None

    def _ask(self, messages: list[Any]) -> Any:
        try:
            for message in messages:
                pickle.dump(message, self._process.stdin, pickle.HIGHEST_PROTOCOL)
            self._process.stdin.flush()
            return pickle.load(self._process.stdout)
        except (OSError, EOFError, pickle.UnpicklingError):
            return None


def worker_for(options: Options, device: Any) -> EvalWorker | None:
    """None if the worker would have to share a GPU with training."""
    if not find_backend(options.island_backend).has_device(device, _spare_device(options)):
        log.warning("no GPU is free for --eval-worker; evaluating in the training process")
        return None
    return EvalWorker(options)


def _spare_device(options: Options) -> int:
    """The first device that no island uses, even if all islands are on this machine."""
    return options.seats * options.ranks


def _serve() -> None:
    requests, replies = sys.stdin.buffer, take_stdout()
    options, reference = pickle.load(requests)
    options.recipe.pop("cache_store", None)  # the island has the cache on this disk
    backend = find_backend(options.island_backend)
    backend.import_libraries(options)
    backend.use_device(_spare_device(options), options.device)
    with redirect_stdout(io.StringIO()):  # the island has logged the same
        trainer = backend(replace(options, ranks=1), Ranks())
        metric = open_metric(options, trainer, Ranks())
    if trainer.has_reference:
        trainer.set_reference(reference)
    scale = loss_scale(options, trainer, reference)
    while True:
        trainer.parameters().assign(pickle.load(requests))
        score = trainer.score()
        score = metric.add_to(score, lambda: False) if metric else score
        pickle.dump(with_scale(score, scale), replies)
        replies.flush()


if __name__ == "__main__":
    protect_log()
    with suppress(EOFError, pickle.UnpicklingError, BrokenPipeError, KeyboardInterrupt):
        _serve()
