# SPDX-License-Identifier: Apache-2.0
"""Utilization and memory of an island's NVIDIA GPUs. A thread asks nvidia-smi, so a step waits
neither for the driver nor for a GPU, and the figures include an RL engine's processes."""

import os
import shutil
import subprocess
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from statistics import fmean

from yeto.learner.options import Options

_INTERVAL_S, _TIMEOUT_S = 5.0, 60.0
_READINGS_MAX = 100_000
_QUERY = (
    "nvidia-smi",
    "--query-gpu=index,uuid,utilization.gpu,memory.used",
    "--format=csv,noheader,nounits",
)


class GpuUsage:
    def __init__(self) -> None:
        self._percents: deque[int] = deque(maxlen=_READINGS_MAX)
        self._mebibytes: deque[int] = deque(maxlen=_READINGS_MAX)
        self._lock = threading.Lock()

    def take(self) -> dict[str, float | None]:
        """The mean utilization (0 to 1) and the most memory of one GPU since the last call."""
        with self._lock:
            utilization = round(fmean(self._percents) / 100, 3) if self._percents else None
            memory = max(self._mebibytes) << 20 if self._mebibytes else None
            self._percents.clear()
            self._mebibytes.clear()
        return {"gpu_util": utilization, "gpu_mem_bytes": memory}

    @contextmanager
    def sampling(self, options: Options) -> Iterator[None]:
        done = threading.Event()

        def repeat(devices: range) -> None:
            while not done.is_set():
                self.sample(devices)
                done.wait(_INTERVAL_S)

        if options.device in ("auto", "cuda") and shutil.which(_QUERY[0]):
            threading.Thread(target=repeat, args=[own_devices(options)], daemon=True).start()
        try:
            yield
        finally:
            done.set()  # Without a join: a broken driver makes nvidia-smi hang.

    def sample(self, devices: range) -> None:
        """`devices` count the visible GPUs, and wrap around as `Device.select` does."""
        with suppress(OSError, ValueError, IndexError, subprocess.SubprocessError):
            answer = subprocess.run(
                _QUERY, capture_output=True, text=True, timeout=_TIMEOUT_S, check=True
            )
            rows = [line.split(", ") for line in answer.stdout.splitlines()]
            visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(row[0] for row in rows))
            names = visible.replace(" ", "").split(",")
            own = {names[device % len(names)] for device in devices}
            uuids = tuple(name for name in own if name.startswith("GPU-"))
            rows = [row for row in rows if row[0] in own or row[1].startswith(uuids)]
            with self._lock:  # What the driver does not know is "[N/A]".
                self._percents.extend(int(row[2]) for row in rows if row[2].isdecimal())
                self._mebibytes.extend(int(row[3]) for row in rows if row[3].isdecimal())


def own_devices(options: Options) -> range:
    """Those of the island's trainer and engines on this machine."""
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        return range(int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
    first = int(os.environ.get("YETO_FIRST_CARD", (options.seat or 0) * options.ranks))
    return range(first, first + options.ranks + (options.rl_rollout_gpus or 0))
