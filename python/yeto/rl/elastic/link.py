# SPDX-License-Identifier: Apache-2.0
"""The trainer's connection to its supervisor. Between two rounds rank 0 sends a `Report`, and gets
an `Answer`; each is one line of JSON on a socket that it has inherited."""

import json
import os
import socket
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.learner.ranks import SUPERVISOR
from yeto.rl.trainers import PolicyTrainer, choose_backend

_ANSWER_SECONDS = 600
_RANKS_MAX = 1024


class Moved(Exception):
    """The trainer has saved a cut, and ends so that it can start with another number of ranks."""


@dataclass(frozen=True)
class Report:
    round: int
    rounds_left: int  # 0 once the run is ending.
    tokens: int
    train_s: float  # These two are sums over this process's rounds.
    release_s: float
    ranks_min: int | None


@dataclass(frozen=True)
class Answer:
    leave: bool
    split: dict[str, Any]  # For `yeto status`.
    events: list[dict[str, Any]]  # For the tape, which only the trainer can reach.


class SupervisorLink:
    def __init__(self, ranks_min: int | None, emit: Callable[[dict[str, Any]], None]) -> None:
        self.train_s = self.release_s = 0.0
        self._ranks_min = ranks_min
        self._emit = emit
        self._socket = socket.socket(fileno=int(os.environ[SUPERVISOR]))
        self._socket.settimeout(_ANSWER_SECONDS)
        self._lines = self._socket.makefile("rb")

    def report(self, done: int, left: int, tokens: int) -> Answer:
        report = Report(done, left, tokens, self.train_s, self.release_s, self._ranks_min)
        try:
            self._socket.sendall(json.dumps(asdict(report)).encode() + b"\n")
            answer = Answer(**json.loads(self._lines.readline()))
        except (OSError, ValueError) as error:
            what = f"the process that runs this island's engines does not answer: {error}"
            raise YetoError("E_UNREACHABLE", what) from None
        for event in answer.events:
            self._emit(event)
        return answer


def fewest_ranks(options: Options, trainer: PolicyTrainer) -> int | None:
    """How many ranks the trainer's memory needs by the estimate; None if that is unknown."""
    if choose_backend(options).name == "native" and not trainer.parameters().sharded:
        return 1
    from yeto.backends.torch.devices import choose_device
    from yeto.backends.torch.memory import Memory

    tensors = trainer.base.tensors
    memory = Memory(options, trainer.base.config, *choose_device(options), tensors=tensors)
    memory.train.checkpointing = options.gradient_checkpointing != "off"
    for ranks in range(1, _RANKS_MAX + 1) if memory.estimate(1) else ():
        memory.train.cards, memory.train.sharded = ranks, ranks > 1
        if memory.fits(options.micro_batch_size or 1):
            return ranks
    return None
