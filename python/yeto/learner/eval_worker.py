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

import torch

from yeto.backends.torch.distributed import Ranks, choose_card
from yeto.bridge.rpc import take_stdout
from yeto.learner.cli import quiet_libraries
from yeto.learner.options import Options


class EvalWorker:
    """The island's end, for the trainer's thread. The process starts with the first score, so only
    an island that judges has one."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._process: Any = None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="eval")

    def score(self, values: list[torch.Tensor]) -> "Future[Any]":
        """The judge.Score of the trained tensors with these values: float32, on the host, and left
        as they are until then. None if the process has died or cannot be started."""
        messages: list[Any] = [[tensor.numpy() for tensor in values]]
        if self._process is None:
            command = [sys.executable, "-m", __name__]
            try:
                self._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
                )
            except OSError:
                return self._thread.submit(lambda: None)
            messages.insert(0, self._options)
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


def worker_for(options: Options, device: torch.device) -> EvalWorker | None:
    """None where it would take the memory of a card that trains."""
    if device.type == "cuda" and _card(options) >= torch.cuda.device_count():
        sys.stderr.write("warning: no card is free for the --eval-worker; the island evaluates\n")
        return None
    return EvalWorker(options)


def _card(options: Options) -> int:
    """The first that no island has, even if all are on this machine."""
    return options.seats * options.ranks


def _serve() -> None:
    from yeto.learner.island import load_parts

    requests, replies = sys.stdin.buffer, take_stdout()
    options: Options = pickle.load(requests)
    choose_card(_card(options))
    options.recipe.pop("cache_store", None)  # the island has the cache on this disk
    quiet_libraries()
    with ThreadPoolExecutor(1) as pool, redirect_stdout(io.StringIO()):  # the island has said it
        parts = load_parts(replace(options, ranks=1), pool, Ranks())
    while True:
        for tensor, value in zip(parts.adapted.tensors, pickle.load(requests), strict=True):
            tensor.detach().copy_(torch.from_numpy(value))
        pickle.dump(parts.score(), replies)
        replies.flush()


if __name__ == "__main__":
    with suppress(EOFError, pickle.UnpicklingError, BrokenPipeError, KeyboardInterrupt):
        _serve()
