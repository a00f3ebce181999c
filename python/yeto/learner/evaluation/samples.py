# SPDX-License-Identifier: Apache-2.0
"""The sample grids of a diffusion run. A grid that fails is logged, and training continues."""

import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

from yeto.errors import first_line
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.signals import Preempted

FOLDER = "samples"
ADAPTERS_MAX = 20  # With more grids than this in a run, evenly spaced ones keep their adapter.


class SampleGrids:
    """For rank 0. `draw` is `Trainer.sample_grid`, and `check_stop` raises after a signal."""

    def __init__(
        self,
        options: Options,
        draw: Callable[[Callable[[], None]], bytes],
        check_stop: Callable[[], None],
        emit: Callable[[dict[str, Any]], None],
        adapters: Callable[[], dict[str, bytes]] = dict,
    ) -> None:
        self._options, self._draw, self._check_stop, self._emit = options, draw, check_stop, emit
        self._share: int | None = None  # Of the run, counted in --sample-every.
        self._adapters, self._keeps_adapter = adapters, True

    def due(self, progress: float, live: list[int]) -> bool:
        """The live island with the lowest number draws the grids."""
        every, seat = self._options.sample_every, self._options.seat or 0
        if not every or progress >= 1:
            return False
        share = int(progress / every + 1e-9)
        before, self._share = self._share, share
        stride = math.ceil(1 / every / ADAPTERS_MAX - 1e-9)
        self._keeps_adapter = share // stride > (before or 0) // stride
        return before is not None and share > before and seat == min(live, default=seat)

    def take(self, when: str, step: int) -> None:
        """`when` is before, during or after. The adapter of the last grid is the result."""

        def between() -> None:
            self._check_stop()
            report_progress()

        out_dir = Path(self._options.out_dir)
        try:
            grid = self._draw(between)
            files = self._adapters() if when == "during" and self._keeps_adapter else {}
            files[".jpg"] = grid
            # Copies on other machines rely on a name never getting new content.
            digest = hashlib.sha256(b"".join(files.values())).hexdigest()
            stem = f"{FOLDER}/step-{step:06}-{digest[:6]}"
            (out_dir / FOLDER).mkdir(exist_ok=True)
            for ending, content in files.items():
                (out_dir / "sample.tmp").write_bytes(content)
                (out_dir / "sample.tmp").replace(out_dir / f"{stem}{ending}")
        except Preempted:
            if when != "after":
                raise
            log.warning("stopping: saving the adapter without the last sample grid")
            return
        except Exception as error:
            log.warning(f"the sample grid of step {step} failed: {first_line(error)}")
            return
        name, prompt = f"{stem}.jpg", (self._options.sample_prompt or "")[:1000]
        self._emit({"event": "sample", "when": when, "step": step, "image": name, "prompt": prompt})
        log.info(f"sample grid {when} training: {out_dir / name}")
