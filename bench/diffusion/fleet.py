# SPDX-License-Identifier: Apache-2.0
"""Counts the images that go through the VAE on four islands, of which one is replaced."""

import itertools
import multiprocessing
import os
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from diffusers import AutoencoderKL
from PIL import Image

from bench.diffusion import models
from bench.figures import Figure, print_figure
from yeto.learner.island import run_island
from yeto.learner.options import parse

IMAGES, ISLANDS, KILLED_AT = 100, 4, 5


def island(folder: Path, seat: int, is_preempted: bool) -> None:
    """A learner on a machine with an empty disk. The file `encoded` gets a byte per image."""
    machine, calls, encode = tempfile.mkdtemp(dir=folder), itertools.count(1), AutoencoderKL.encode
    os.dup2(os.open(folder / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 1)
    os.dup2(1, 2)

    def counted(vae: Any, pixels: torch.Tensor) -> Any:
        with open(folder / "encoded", "ab") as file:
            file.write(bytes(len(pixels)))
        if is_preempted and next(calls) == KILLED_AT:
            os.kill(os.getpid(), signal.SIGKILL)
        return encode(vae, pixels)

    AutoencoderKL.encode = counted
    flags = [
        "--model-kind=diffusion", f"--model={folder.parent}/model", f"--data={folder.parent}/data",
        "--instance-prompt=a color", "--resolution=64", "--local-steps=1", "--device=cpu",
        f"--seat={seat}", f"--seats={ISLANDS}", f"--cache-store={folder}/store",
        f"--cache-dir={machine}/cache", f"--out-dir={machine}/out",
    ]  # fmt: skip
    run_island(parse(flags))


def measure(folder: Path) -> tuple[float, float]:
    """Encodings per image in a run, and on an island of the next run with the same store."""

    def start(seat: int, is_preempted: bool = False) -> Any:
        context = multiprocessing.get_context("fork")
        process = context.Process(target=island, args=(folder, seat, is_preempted))
        process.start()
        return process

    def wait(processes: list[Any], code: int = 0) -> int:
        for process in processes:
            process.join()
            if process.exitcode != code:
                raise SystemExit(f"exit code {process.exitcode}\n{(folder / 'log').read_text()}")
        return (folder / "encoded").stat().st_size

    preempted, *others = (start(seat, seat == 0) for seat in range(ISLANDS))
    wait([preempted], -signal.SIGKILL)
    first = wait([start(0), *others])
    return first / IMAGES, (wait([start(0)]) - first) / IMAGES


if __name__ == "__main__":
    torch.set_num_threads(1)  # A pool of threads would not survive the forks.
    with tempfile.TemporaryDirectory() as top:
        models.sd15().save_pretrained(f"{top}/model")
        os.mkdir(f"{top}/data")
        for number in range(IMAGES):
            Image.new("RGB", (64, 64), (number, 0, 0)).save(f"{top}/data/{number}.png")
        runs = [measure(Path(tempfile.mkdtemp(dir=top))) for _ in range(int(sys.argv[1]))]
    now, later = zip(*runs, strict=True)
    print_figure(Figure("diffusion/encodings_per_image", "encodings", limit=1.1), now)
    print_figure(Figure("diffusion/encodings_per_image_next_run", "encodings", limit=0), later)
