# SPDX-License-Identifier: Apache-2.0
"""Makes a learner fail as it may on real GPUs. FAILING_GPUS names one function of this file."""

import os
import resource
import sys
import time
from pathlib import Path


def at_step(number, action):
    """Before that step of each start. Every step is followed by a snapshot."""
    from yeto.learner.snapshots.checkpointer import Checkpointer
    from yeto.learner.training.loop import TrainingLoop

    step, steps = TrainingLoop._step, iter(range(1, 10**9))

    def failing(self, *arguments):
        if next(steps) == number:
            self._parts.checkpointer._writer.wait()
            action()
        return step(self, *arguments)

    TrainingLoop._step = failing
    Checkpointer.due = lambda self: not self.is_busy()


def crash():
    """Once, on the last rank."""

    def once():
        is_last = int(os.environ.get("RANK", 0)) + 1 == int(os.environ.get("WORLD_SIZE", 1))
        if is_last and not Path("crashed").exists():
            Path("crashed").touch()
            raise RuntimeError("a rare bug")

    at_step(4, once)


def full_memory(needs_level="1"):
    """The estimate is too low: a forward pass fails unless its layers are recomputed. With
    `needs_level` 2 it must also be short, and with 3 nothing fits."""
    import torch

    plain, tokens_max = torch.nn.functional.silu, {"1": 10**9, "2": 60, "3": 0}[needs_level]

    def silu(x, *more, **named):
        is_kept = x.requires_grad and not any(
            "checkpoint" in frame.f_code.co_filename or "recomputation" in frame.f_code.co_filename
            or frame.f_code.co_name == "backward"
            for frame in frames()
        )  # fmt: skip
        if is_stepping() and (is_kept or x.numel() // x.shape[-1] > tokens_max):
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 224.00 MiB")
        return plain(x, *more, **named)

    def frames():
        frame = sys._getframe()
        while frame := frame.f_back:
            yield frame

    def is_stepping():
        return any(frame.f_code.co_name == "_step" for frame in frames())

    torch.nn.functional.silu = silu


def hung_links(when="first", cure="NCCL_P2P_DISABLE"):
    """Every all-reduce hangs, from the first or from the third step, or else the connecting does,
    unless `cure` is set. The limits are 4 s, and not minutes."""
    import torch.distributed

    from yeto.learner.process import hang_watch

    hang_watch.FIRST_LIMIT_S, hang_watch.POLL_S = 4, 0.5
    hang_watch.HangWatch.note_links_work = lambda _: None

    def hang():
        if os.environ.get(cure) != "1":
            # It stands for a collective that never returns.
            torch.distributed.all_reduce = torch.distributed.reduce = lambda *_, **__: time.sleep(
                3600
            )

    if when != "connecting":
        hang() if when == "first" else at_step(3, hang)
    elif os.environ.get(cure) != "1":
        torch.distributed.init_process_group = lambda *_, **__: time.sleep(3600)  # It hangs.


def watchdog(cure="AGX_RELAX_CDM_CTXSTORE_TIMEOUT"):
    """As MLX ends under macOS's GPU watchdog: a C++ exception aborts the process."""

    def abort():
        if os.environ.get(cure) != "1":
            os.write(2, b"libc++abi: terminating due to uncaught exception of type ")
            os.write(2, b"std::runtime_error: [METAL] Command buffer execution failed: ")
            os.write(2, b"Impacting Interactivity (0000000e)\n")
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.abort()

    at_step(2, abort)


if "yeto.learner" in sys.orig_argv and "--check" not in sys.orig_argv:
    if "yeto.backends.torch._rendezvous" not in sys.orig_argv:
        name, *arguments = os.environ["FAILING_GPUS"].split(":")
        globals()[name](*arguments)
