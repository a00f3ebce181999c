# SPDX-License-Identifier: Apache-2.0
"""What the driver and Miles' actors send each other, and how an actor is started."""

import contextlib
import io
import logging
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any, NoReturn
from unittest.mock import patch

import numpy as np
import torch

from yeto.backends.megatron.trainer import configure_megatron
from yeto.backends.torch.offload import restore
from yeto.backends.torch.trainer import configure_torch
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.heartbeat import report_progress
from yeto.learner.options import Options
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.trainers.miles.versions import miles_module
from yeto.rl.trainers.port import Scores

Arrays = dict[str, np.ndarray]
_CHUNK_BYTES = 256 << 20
_BF16_BITS = torch.int16  # NumPy lacks bf16.


@dataclass(frozen=True)
class Job:
    words: list[str]  # Miles' command line.
    options: Options
    base: BaseFolder
    spec: AlgorithmSpec
    dtype: torch.dtype
    shapes: dict[str, tuple[int, ...]]  # Of the trained tensors.
    rounded: frozenset[str] = frozenset()  # Those of them that a release has in bf16.


@dataclass
class Outcome:
    """A rank's part of a pass."""

    scores: dict[int, Scores] = field(default_factory=dict)  # By the number of the sample.
    loss: float = 0.0


def in_chunks(tensors: Iterable[tuple[str, torch.Tensor]]) -> Iterator[Arrays]:
    """Ray passes arrays through shared memory, which a whole model need not fit into."""
    chunk: Arrays = {}
    size = 0
    for name, tensor in tensors:
        host = tensor.detach().cpu()
        chunk[name] = (host.view(_BF16_BITS) if host.dtype == torch.bfloat16 else host).numpy()
        size += chunk[name].nbytes
        if size >= _CHUNK_BYTES:
            report_progress()
            yield chunk
            chunk, size = {}, 0
    if chunk:
        yield chunk


def as_tensors(chunk: Arrays) -> Iterator[tuple[str, torch.Tensor]]:
    """Only the arrays in Ray's shared memory, which is read-only, are copied."""
    for name, array in chunk.items():
        tensor = torch.from_numpy(np.require(array, requirements="W"))
        yield name, tensor.view(torch.bfloat16) if tensor.dtype == _BF16_BITS else tensor


def _refuse(_: ArgumentParser, message: str) -> NoReturn:
    raise ValueError(message)


def parse(words: list[str]) -> Namespace:
    """Miles' own parser, which reads the process's arguments and prints hundreds of lines.
    It imports Megatron, which needs the real stderr for `faulthandler`."""
    parse_args = miles_module("utils.arguments").parse_args
    logging.disable(logging.WARNING)
    try:
        with (
            patch.object(sys, "argv", ["miles", *words]),
            patch.object(ArgumentParser, "error", _refuse),
            contextlib.redirect_stdout(io.StringIO()),
        ):
            args: Namespace = parse_args()
    except (AssertionError, ValueError) as error:
        cause = str(error).strip().rpartition("\n")[2]
        hint = "check --rl-backend-arg against the options of this version of Miles"
        raise YetoError("E_CONFIG", "Miles refuses its arguments", cause, hint) from None
    finally:
        logging.disable(logging.NOTSET)
    logging.basicConfig(level=logging.WARNING, force=True)  # Miles has chosen INFO.
    return args


class Rank:
    """Holds one of Miles' actors, in the driver's process or as an actor of Ray."""

    def start(self, job: Job, place: tuple[int, int, str, int], device: int) -> None:
        options = job.options
        configure_torch(options)
        configure_megatron(options)
        args = parse(job.words)
        backend = import_module(f"{__package__}.{args.train_backend}")
        # Miles would ask Ray, which does not run for a single rank.
        with patch.object(miles_module("ray.train_actor"), "get_local_gpu_id", lambda: device):
            self._actor = backend.start(job, args, place)
        self._actor.attach(job)

    def call(self, method: str, *arguments: Any) -> Any:
        if method != "free_memory":
            restore()
        return getattr(self._actor, method)(*arguments)
