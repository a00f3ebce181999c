# SPDX-License-Identifier: Apache-2.0
"""Fleets of fast and slow machines on good links."""

from __future__ import annotations

import json
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import torch
from safetensors.torch import load_file
from shared.runs.backend import NUMPY_ONLY
from shared.runs.islands import RunOf
from shared.runs.lab import Lab

from bench.convergence import corpus
from bench.figures import Figure
from bench.wan.inputs import HELD_OUT_ROWS, as_rows, make_llama, write_rows
from bench.wan.scenario import MIXED_CASES, MixedCase

MIXED = Figure("wan/mixed", "of the best split's rows per second", goal=0.93)
MIXED_GAIN = Figure("wan/mixed_gain", "x the fastest island's drop in held-out loss", goal=1.0)
WIDTH = 64
RUNS_AT_ONCE = 2  # They mostly sleep.


class Runs:
    def __init__(self, lab: Lab, text: corpus.Corpus) -> None:
        self._lab = lab
        lab.env["PYTHONPATH"] = f"{Path(__file__).parent}/backend{os.pathsep}{NUMPY_ONLY}"
        self._model = make_llama(lab.folder / "llama", WIDTH, 1)
        self._rows, self._held_out = as_rows(text.code), as_rows(text.held_out)[:HELD_OUT_ROWS]

    def measure(self, case: MixedCase) -> dict[Figure, float]:
        fleet = self._train(case.name, case.rows, case.row_s, case.batch, case.exchange)
        starts = (self._lab.folder / f"{case.name}.starts").read_text().split()
        seconds = fleet.tape("final")[-1]["ts"] - min(map(float, starts))
        # What one island learns does not depend on time, so it needs no timer.
        rows_alone = round(seconds / min(case.row_s))
        alone = self._train(f"{case.name}-alone", rows_alone, [0.0], case.batch, "auto")
        untrained, together, single = map(self._loss, (None, fleet.output, alone.output))
        share = case.rows / seconds / case.best_rows_per_s
        gain = (untrained - together) / (untrained - single)
        print(
            f"{case.name}: {case.rows} rows in {seconds:.1f} s, {MIXED.name} {share:.3f}; held-out "
            f"loss from {untrained:.4f} to {together:.4f}, and to {single:.4f} with the "
            f"{rows_alone} rows of the fastest island, {MIXED_GAIN.name} {gain:.3f}",
            flush=True,
        )
        return {MIXED: share, MIXED_GAIN: gain}

    def _train(self, name: str, rows: int, row_s: list[float], batch: int, exchange: str) -> RunOf:
        files = self._lab.folder / name
        write_rows(Path(f"{files}.jsonl"), self._rows, rows)
        done = self._lab(
            "launch", f"--name={name}", f"--gpu={len(row_s)}*local:1xcpu",
            f"--model={self._model}", f"--data={files}.jsonl", f"--output={files}",
            "--island-backend=timed_numpy", f"--env=WAN_ROW_S={':'.join(map(str, row_s))}",
            f"--env=WAN_STARTS={files}.starts", "--epochs=1", f"--batch-examples={batch}",
            f"--exchange={exchange}",
        )  # fmt: skip
        if done.returncode != 0:
            raise RuntimeError(f"yeto launch has failed\n{done.stdout}{done.stderr}")
        run = RunOf(self._lab, name, files)
        run.until(lambda: run.json("state.json").get("exit") is not None, "the end")
        run.expect_end("SUCCEEDED")
        return run

    def _loss(self, adapter: Path | None) -> float:
        """The backend predicts each token from the embedding of the one before."""
        base = load_file(self._model / "model.safetensors")
        head = base["lm_head.weight"]
        if adapter is not None:
            config = json.loads((adapter / "adapter_config.json").read_text())
            factors = load_file(adapter / "adapter_model.safetensors")
            a, b = (factors[f"base_model.model.lm_head.lora_{side}.weight"] for side in "AB")
            head = head + config["lora_alpha"] / config["r"] * b @ a
        epsilon = json.loads((self._model / "config.json").read_text())["rms_norm_eps"]
        hidden = torch.rms_norm(
            base["model.embed_tokens.weight"], [WIDTH], base["model.norm.weight"], epsilon
        )
        log_probs = (hidden @ head.T).log_softmax(1)
        return -float(log_probs[self._held_out[:, :-1], self._held_out[:, 1:]].mean())


def measure_mixed(cache: Path, folder: Path, stretch: float) -> list[dict[Figure, float]]:
    folder.mkdir(parents=True)
    cases = [replace(case, batch_s=case.batch_s * stretch) for case in MIXED_CASES]
    with closing(Lab(folder)) as lab, ThreadPoolExecutor(RUNS_AT_ONCE) as pool:
        return list(pool.map(Runs(lab, corpus.load_cached(cache)).measure, cases))
