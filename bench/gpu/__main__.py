# SPDX-License-Identifier: Apache-2.0
"""Times training on a real GPU, beside Unsloth and TRL with Liger (docs/benchmarks/gpu.md)."""

from __future__ import annotations

import argparse
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

from bench.gpu import environments
from bench.gpu.arm import Arm
from bench.gpu.inputs import real_device
from bench.gpu.jobs import ARMS, JOBS, ROUNDS, Job, sized
from bench.gpu.packages import ROOT
from bench.gpu.schedule import Schedule, Settings

_SHARED_ROUND_MIB = 140_000  # On a smaller GPU, each job is a round of its own.
_TITLES = {
    "measure": "measuring on {}",
    "smoke": "smoke test on {}: few layers, all arms at once, so the speeds mean nothing",
    "rehearse": "rehearsal on a CPU: tiny models, no Unsloth or Liger, so the speeds mean nothing",
}


@dataclass(frozen=True)
class Gpu:
    name: str
    memory_mib: int
    driver: str


def find_gpu() -> Gpu:
    query = "--query-gpu=name,memory.total,driver_version", "--format=csv,noheader,nounits"
    first = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    try:
        line = subprocess.check_output(["nvidia-smi", *query, f"--id={first}"], text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        hint = "--rehearse tries the benchmark on a CPU, without figures"
        raise SystemExit(f"gpu: nvidia-smi finds no NVIDIA GPU; {hint}") from error
    name, memory_mib, driver = line.strip().split(", ")
    return Gpu(name, int(memory_mib), driver)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench.gpu", description=__doc__)
    add, modes = parser.add_argument, parser.add_mutually_exclusive_group()
    for mode, text in (
        ("smoke", "only check that every arm works on the GPU"),
        ("rehearse", "run Yeto and plain TRL on a CPU, with tiny models"),
    ):
        modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, help=text)
    parser.set_defaults(mode="measure")
    add(
        "--only", nargs="+", default=[], metavar="NAME", choices=[*JOBS, *ARMS],
        help=f"jobs ({', '.join(JOBS)}) and arms ({', '.join(ARMS)}); by default all of each",
    )  # fmt: skip
    add(
        "--seconds", type=float, default=math.inf, help="stop after this time, and keep the results"
    )
    add("--arm-seconds", type=float, default=240, help="limit of an arm's start, and of its steps")
    add("--steps", type=int, help="timed steps of the jobs with long rows (default 4)")
    add("--seed", type=int, default=0, help="seed of the rows")
    add("--gpu", help="the island for yeto launch, such as local:1xh200 (default: by nvidia-smi)")
    add("--out", type=Path, default=ROOT / "bench/out/gpu", help="folder for the results")
    return parser.parse_args()


def choose_rounds(arguments: argparse.Namespace, gpu: Gpu | None) -> list[list[Job]]:
    def adjusted(job: Job) -> Job:
        if arguments.steps and job.timed_steps == Job.timed_steps:
            job = replace(job, timed_steps=arguments.steps)
        return sized(job, arguments.mode)

    names = set(arguments.only) & set(JOBS) or set(JOBS)
    rounds = [[adjusted(job) for job in jobs if job.name in names] for jobs in ROUNDS]
    jobs = [job for some in rounds for job in some]
    if arguments.mode == "smoke":
        return [jobs]
    return rounds if gpu and gpu.memory_mib >= _SHARED_ROUND_MIB else [[job] for job in jobs]


def run(arguments: argparse.Namespace, gpu: Gpu | None, work: Path) -> list[str]:
    """Returns the arms and jobs that failed."""
    deadline, out = time.monotonic() + arguments.seconds, arguments.out.resolve()
    names = set(arguments.only) & set(ARMS) or set(ARMS)
    names -= set() if gpu else {"unsloth"}
    island = arguments.gpu or real_device.gpu_flag(gpu.name if gpu else "cpu")

    def arm(name: str, job: Job) -> Arm:
        model, rows, own = job.model, f"{job.name}.jsonl", f"{job.name}-{name}"
        paths = work / model, work / rows, work / own, out / job.name
        return Arm(name, job, island, *map(str, paths), os.getpid())

    rounds = [
        [arm(name, job) for job in jobs for name in job.arms if name in names]
        for jobs in choose_rounds(arguments, gpu)
    ]
    out.mkdir(parents=True, exist_ok=True)
    title = _TITLES[arguments.mode].format(gpu and f"{gpu.name}, driver {gpu.driver}")
    print(title, flush=True)
    (out / "summary.txt").write_text(title + "\n")
    if arguments.mode == "measure":
        (out / "figures.jsonl").write_text("")
    environments.set_up(work)
    if arguments.mode == "smoke":  # Each arm would start a compiler process for every core.
        os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "2")
    settings = Settings(
        arguments.mode, gpu.name if gpu else "CPU", arguments.seed, out, work, deadline,
        arguments.arm_seconds, environments.of_arms(names, work, gpu is not None),
    )  # fmt: skip
    schedule = Schedule(list(filter(None, rounds)), settings)
    schedule.run()
    return schedule.failures


def main() -> int:
    arguments = parse_arguments()
    gpu = None if arguments.mode == "rehearse" else find_gpu()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("gpu: stopped by a signal"))
    work = Path(tempfile.mkdtemp(prefix="yeto-bench-"))
    try:
        failures = run(arguments, gpu, work)
    finally:
        shutil.rmtree(work, ignore_errors=True)
    if failures:
        print(f"failed: {', '.join(failures)}; the logs are in {arguments.out}")
    # After a measurement, the figures of the other jobs must still reach the README.
    return 1 if failures and arguments.mode != "measure" else 0


if __name__ == "__main__":
    sys.exit(main())
