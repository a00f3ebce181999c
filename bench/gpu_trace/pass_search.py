# SPDX-License-Identifier: Apache-2.0
"""The median step with Yeto's own choices, and with the best passes that a search finds.

    python pass_search.py GPU RANKS FLAG...

The search uses none of Yeto's estimates. A setting fits if this one step stays within the memory,
without a safety margin. It begins with the fewest even passes that need no recomputation, and
tries fewer passes, each with the fewest recomputed layers, for as long as that is faster. The last
line has the default's time over the best one's, for short and long rows.
"""

import gc
import json
import sys
from bisect import bisect_left
from dataclasses import replace
from pathlib import Path
from typing import Any

import gpu_trainer
import simulated_gpu
from gpu_kinds import GPU_KINDS
from gpu_search import attempt, balanced
from gpu_traces import ROWS, data_flags, describe


class Search:
    def __init__(self, flags: list[str]) -> None:
        self._options = gpu_trainer.parse_options(flags)
        self._trainer = gpu_trainer.load_supervised(self._options)
        (self._parts,) = gpu_trainer.real_steps(self._trainer, self._options, 1)
        self._examples = [one for part in self._parts for one in part.samples.examples(part.bins)]
        # This makes the optimizer's state.
        self._trace([replace(self._parts[0], bins=self._examples[-1:] * self._options.ranks)])

    def default_seconds(self) -> float:
        step = attempt(self._trace, self._parts)
        print(f"- default, passes of up to {self._trainer._sizing.pass_tokens}: {describe(step)}")
        return float(step["seconds"])

    def best_seconds(self) -> float:
        most = max(1, len(self._examples) // self._options.ranks)
        first = 1 + bisect_left(range(1, most), True, key=lambda passes: self._fits(passes, 0))
        best, layers = float("inf"), 0
        for passes in range(first, 0, -1):
            layers, step = self._with_fewest_recomputed(passes, layers)
            if step:
                print(f"- {passes} passes, {layers} layers recomputed: {describe(step)}")
            if step is None or step["seconds"] > best:
                break
            best = step["seconds"]
        assert best < float("inf"), "the search has found nothing that fits"
        return best

    def _with_fewest_recomputed(self, passes: int, least: int) -> tuple[int, Any]:
        """The number of layers and the step's counts, which are None if it never fits."""
        layers = range(self._trainer._sizing.layers + 1)
        while (step := attempt(self._trace_forced, passes, least, passes)) is None:
            least = bisect_left(layers, True, least + 1, key=lambda one: self._fits(passes, one))
            if least not in layers:
                break
        return least, step

    def _fits(self, passes: int, layers: int) -> bool:
        """Tries the largest pass. With FSDP, gradients exist only in a second one."""
        tried = 2 if self._trainer.parameters().slices else 1
        return attempt(self._trace_forced, passes, layers, tried) is not None

    def _trace_forced(self, passes: int, layers: int, traced: int) -> Any:
        """The first `traced` of each rank's `passes`. This changes the trainer for good."""
        trainer, ranks = self._trainer, self._options.ranks
        trainer._sizing.pass_tokens = trainer._sizing.reduced_tokens = 0
        trainer._sizing.layers_for = lambda _tokens: layers
        trainer._passes.size = 1
        trainer._passes._lighten = lambda: False
        sequences = []
        for group in filter(None, balanced(self._examples, passes * ranks, lambda one: one.tokens)):
            (sequence,) = trainer.data._in_passes(group, sum(one.tokens for one in group))
            sequences.append(sequence)
        return self._trace([replace(self._parts[0], bins=sequences[: traced * ranks])])

    def _trace(self, parts: list[Any]) -> Any:
        with simulated_gpu.counted() as counts:
            gpu_trainer.train(self._trainer, self._options, parts)
        return counts


def default_over_best(flags: list[str], rows: str) -> float:
    print(f"- {rows} rows")
    Path("calibration.jsonl").unlink(missing_ok=True)  # Each job is the first on its machine.
    search = Search([*flags, *map(str, data_flags(flags, rows, Path.cwd()))])
    return search.default_seconds() / search.best_seconds()


def main(gpu: str, ranks: str, *flags: str) -> None:
    gc.disable()
    gpu_trainer.import_libraries(int(ranks), gpu)
    simulated_gpu.resize(GPU_KINDS[gpu].gb * 1e9)
    line = [*flags, f"--ranks={ranks}", "--device=cuda", "--out-dir=out"]
    print(json.dumps({rows: attempt(default_over_best, line, rows) for rows in ROWS}))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main, *sys.argv[1:])
