# SPDX-License-Identifier: Apache-2.0
"""Runs the cases side by side on one GPU, each in a process of its own.

Each case leaves its log, the logs of its runs and result.json in a folder below --out, also if the
time runs out. The last line is `N passed, N failed`.
"""

import argparse
import json
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from fnmatch import fnmatchcase
from multiprocessing.connection import wait
from pathlib import Path

from shared.real_device import describe_device, gpu_flag

from real_gpu import diffusion, gradients, kernels, preferences, runs, self_test
from real_gpu.workbench import Workbench

# The longest come first.
CASES = self_test.CASES | kernels.CASES | runs.CASES | gradients.CASES | diffusion.CASES
CASES |= preferences.CASES | runs.LAST_CASES
_CASE_BYTES = 8e9  # Of the GPU's memory, on average.
_CLEANUP_SECONDS = 15


def run_case(name, bench):
    with open(bench.out / "log", "w") as log:
        for stream in sys.stdout, sys.stderr:
            os.dup2(log.fileno(), stream.fileno())
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with bench:
            CASES[name](bench)
    except (Exception, KeyboardInterrupt) as error:
        traceback.print_exc()
        text = "out of time" if isinstance(error, KeyboardInterrupt) else repr(error)
        bench.note(error=text)
        sys.exit(1)


def run_all(names, benches, jobs, deadline):
    """Yields the name of each case that has ended, its exit code, and its seconds."""
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(["real_gpu.judge", "real_gpu.runner"])
    waiting, running = list(names), {}
    try:
        while (waiting or running) and time.monotonic() < deadline:
            while waiting and len(running) < jobs:
                name = waiting.pop(0)
                child = processes.Process(target=run_case, args=(name, benches(name)))
                child.start()
                running[child.sentinel] = name, child, time.monotonic()
            for ended in wait(list(running), deadline - time.monotonic()):
                name, child, begin = running.pop(ended)
                child.join()
                yield name, child.exitcode, time.monotonic() - begin
    finally:
        for _, child, _ in running.values():
            child.terminate()
        end = time.monotonic() + _CLEANUP_SECONDS
        for _, child, _ in running.values():
            child.join(max(0, end - time.monotonic()))
            child.kill()
    yield from ((name, 1, time.monotonic() - begin) for name, _, begin in running.values())
    yield from ((name, 1, 0) for name in waiting)


def report(folder, code, seconds):
    folder.mkdir(exist_ok=True)
    path = folder / "result.json"
    result = json.loads(path.read_text()) if path.exists() else {}
    if code:
        result.setdefault("error", "out of time" if code == 1 else f"exit code {code}")
    path.write_text(json.dumps(result | {"passed": not code, "seconds": round(seconds)}, indent=1))
    verdict = f"FAILED: {result['error'][:300]}" if code else "ok"
    print(f"{folder.name:<28} {seconds:4.0f} s  {verdict}", flush=True)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make test-gpu ARGS=", description=__doc__)
    parser.epilog = f"cases: {' '.join(CASES)}"
    parser.add_argument("names", nargs="*", help="only these cases; * matches any text")
    parser.add_argument("--seconds", type=float, default=480, help="time limit (default 480)")
    parser.add_argument("--jobs", type=int, help="cases at once (default: by cores and GPU memory)")
    parser.add_argument("--out", type=Path, default=Path("build/gpu-tests"))
    parser.add_argument("--rehearse", action="store_true", help="with tiny sizes on the CPU")
    arguments = parser.parse_args()
    patterns = arguments.names or ["*"]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in CASES):
            parser.error(f"there is no case {pattern}; {parser.epilog}")
    arguments.names = [name for name in CASES if any(fnmatchcase(name, one) for one in patterns)]
    return arguments


def main():
    begin, arguments = time.monotonic(), parse_arguments()
    os.environ.update(HF_HUB_OFFLINE="1", PYTHONUNBUFFERED="1", TOKENIZERS_PARALLELISM="false")
    os.environ.update(OMP_NUM_THREADS="2", HF_HUB_DISABLE_PROGRESS_BARS="1")
    if arguments.rehearse:
        os.environ.update(CUDA_VISIBLE_DEVICES="", OMP_NUM_THREADS="1")
    device = describe_device()
    if not (arguments.rehearse or device["memory"]):
        sys.exit("PyTorch finds no NVIDIA GPU; --rehearse runs tiny cases on the CPU")
    jobs = len(os.sched_getaffinity(0))
    if device["memory"]:
        jobs = max(1, min(jobs, int(device["memory"] / _CASE_BYTES)))
    jobs = arguments.jobs or jobs
    out, failed = arguments.out.absolute(), 0
    for name in arguments.names:
        shutil.rmtree(out / name, ignore_errors=True)
    out.mkdir(parents=True, exist_ok=True)
    (out / "device.json").write_text(json.dumps(device, indent=1))
    print(", ".join(f"{key} {value}" for key, value in device.items()), flush=True)
    with tempfile.TemporaryDirectory(prefix="yeto-gpu-") as scratch:

        def bench(name):
            return Workbench(out / name, Path(scratch), gpu_flag(device["name"]))

        deadline = begin + arguments.seconds - _CLEANUP_SECONDS
        for name, code, seconds in run_all(arguments.names, bench, jobs, deadline):
            report(out / name, code, seconds)
            failed += code != 0
    where = "Rehearsed on the CPU" if arguments.rehearse else "Ran"
    print(f"{where} in {time.monotonic() - begin:.0f} s. The results are in {arguments.out}.")
    print(f"{len(arguments.names) - failed} passed, {failed} failed")
    return int(failed > 0)
