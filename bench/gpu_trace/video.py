# SPDX-License-Identifier: Apache-2.0
"""Wan 2.2 A14B in bf16 with default flags. __main__.py describes the figures."""

from dataclasses import replace
from pathlib import Path

from gpu_matrix import Result
from gpu_traces import describe
from gpu_video import VideoJob

from bench.gpu_trace.estimates import report

# The hosts are a desktop with two modules of 48 GiB, and Nebius' machine with one H100.
SMALL, LARGE = VideoJob("rtx-4090", 96, 832, 480), VideoJob("h100", 200, 1280, 720)
NO_OFFLOADING = "--weight-offload=off --activation-offload=off --gradient-checkpointing=on"
AMPLE_GB = 141


def _confirmed(job: VideoJob, folder: Path) -> Result:
    result = job.run(folder)
    (island,) = result.plan["islands"]
    host_gb = island["memory"]["host_need_gb"]
    print(f"{result}; {host_gb:.0f} GB of host memory; {island['step_s']:.1f} s planned")
    print(describe(result.trace["phases"]["step"]), flush=True)
    fits = island["memory"]["fits"] and host_gb * 1e9 <= 0.85 * job.host_gib * 2**30
    if not fits or result.ratio < 1 or "out of memory" in result.trace["log"]:
        raise SystemExit(f"gpu_trace: {job} does not run as planned")
    return result


def video(folder: Path) -> None:
    small = _confirmed(SMALL, folder)
    report("wan22_480p", small.traced / 1e9, "GB", limit=22)
    plain = replace(SMALL, flags=NO_OFFLOADING).run(folder, AMPLE_GB).trace["phases"]["step"]
    print(f"without offloading: {describe(plain)}", flush=True)
    ratio = small.trace["phases"]["step"]["seconds"] / plain["seconds"]
    report("offload_time", ratio, "x the step without offloading", limit=1.15)
    report("wan22_720p", _confirmed(LARGE, folder).traced / 1e9, "GB", limit=76)
