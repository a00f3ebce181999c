# SPDX-License-Identifier: Apache-2.0
"""Does a slow link or a slow machine make a run better? docs/benchmarks/wan.md has the method.

scripts/bench wan -- [--only CASE] [--part training|start] [--stretch X] [--keep DIR]
"""

from __future__ import annotations

import argparse
import tempfile
import warnings
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import torch
import transformers

from bench.figures import Figure, print_figure
from bench.wan import ROOT
from bench.wan.fleet import Fleet
from bench.wan.inputs import DEFAULT_RANK, Inputs, trained_parameters
from bench.wan.measure import Record
from bench.wan.mixed import measure_mixed
from bench.wan.scenario import CASES, Case

GAIN = Figure("wan/gain", "x the fast islands' drop in held-out loss", goal=1.0)
ROWS_KEPT = Figure("wan/rows_kept", "of the rows that it could train alone", goal=0.8)
IDLE = Figure("wan/idle", "of the fast islands' time", limit=0.05)
START_BYTES = Figure("wan/start_bytes", "B/param", limit=0.01)
WIDE_RANK = 256


def describe(case: Case, record: Record, loss: float) -> None:
    step_ms = 1000 * record.seconds / record.possible_steps
    print(f"  {record.seconds:.1f} s, {step_ms:.1f} ms per step; held-out loss {loss:.4f}")
    if step_ms > 1100 * case.step_s:
        print("  the machine is too slow for the timer, so the link is too fast; use --stretch")
    for seat, steps in enumerate(record.steps):
        merges = record.merges(seat)
        interval = f"merged every {len(steps) / merges:.0f} steps" if merges else "never merged"
        print(
            f"  {'fast' if seat < record.fast_islands else 'slow'} island {seat}: "
            f"{len(steps)} steps, {record.kept_rows(seat)} rows kept, {interval}, "
            f"idle {record.idle(seat):.3f}",
            flush=True,
        )


def measure_training(case: Case, inputs: Inputs, folder: Path) -> dict[Figure, float]:
    parameters = trained_parameters(inputs.model, case.tuning, DEFAULT_RANK)
    link, untrained = case.link(parameters), inputs.held_out_loss(inputs.model)
    print(
        f"{case.name}: {parameters:,} trained parameters, held-out loss {untrained:.4f}, "
        f"timer {1000 * case.step_s:g} ms, {link.up_bit_s / 1e3:.0f} kbit/s up",
        flush=True,
    )
    with closing(Fleet(folder / "joined", case)) as fleet:
        fleet.launch(inputs, inputs.model, case.islands * case.steps)
        fleet.join(link)
        joined = fleet.train(case.steps)
        joined_loss = inputs.held_out_loss(fleet.result)
        describe(case, joined, joined_loss)
        sent, received = (count / parameters for count in fleet.link_bytes())
        print(f"  the slow link: {sent:.2f} B/param up, {received:.2f} down", flush=True)

    print(f"{case.name}: the fast islands alone", flush=True)
    with closing(Fleet(folder / "alone", case)) as fleet:
        steps = round(joined.possible_steps)
        fleet.launch(inputs, inputs.model, case.fast_islands * steps)
        alone = fleet.train(steps)
        alone_loss = inputs.held_out_loss(fleet.result)
        describe(case, alone, alone_loss)
    gain = (untrained - joined_loss) / (untrained - alone_loss)
    return {GAIN: gain, ROWS_KEPT: joined.slow_rows_kept, IDLE: joined.fast_idle}


def measure_start(case: Case, inputs: Inputs, folder: Path) -> dict[Figure, float]:
    """With a wider model, since TLS handshakes alone exceed the limit for the tiny one."""
    parameters = trained_parameters(inputs.wide_model, case.tuning, WIDE_RANK)
    flags = [f"--lora-r={WIDE_RANK}"] if case.tuning == "lora" else []
    with closing(Fleet(folder / "start", case)) as fleet:
        fleet.launch(inputs, inputs.wide_model, case.islands * case.steps, *flags)
        fleet.join(case.link(parameters))
        with_setup, count = sum(fleet.link_bytes()), fleet.start_bytes()
    print(
        f"{case.name}: {count:,} bytes before the first step for {parameters:,} trained "
        f"parameters; {with_setup:,} with enrolling and measuring the link",
        flush=True,
    )
    return {START_BYTES: count / parameters}


PARTS = {"start": measure_start, "training": measure_training}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    names = [*(case.name for case in CASES), "mixed"]
    parser.add_argument("--only", choices=names, help="one case, or the fleets of unequal speed")
    parser.add_argument("--part", choices=PARTS, help="only these runs of a case")
    parser.add_argument("--stretch", type=float, default=1, help="X times slower steps and links")
    parser.add_argument("--keep", type=Path, help="a new folder in which the runs are kept")
    arguments = parser.parse_args()
    warnings.simplefilter("ignore", FutureWarning)  # Of PEFT and Transformers.
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    cache = ROOT / "bench" / "out" / "wan"
    values: dict[Figure, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="yeto-wan-") as scratch:
        folder = Path(arguments.keep or scratch).resolve()
        for planned in (case for case in CASES if arguments.only in (None, case.name)):
            case, inputs = (
                replace(planned, step_s=planned.step_s * arguments.stretch),
                Inputs(cache),
            )
            for part in [arguments.part] if arguments.part else PARTS:
                for figure, value in PARTS[part](case, inputs, folder / case.name).items():
                    print(f"{case.name}: {figure.name} {value:.4g}", flush=True)
                    values.setdefault(figure, []).append(value)
        if arguments.only == "mixed" or not (arguments.only or arguments.part):
            results = measure_mixed(cache, folder / "mixed", arguments.stretch)
            values |= {figure: [one[figure] for one in results] for figure in results[0]}
    for figure, of_cases in values.items():
        print_figure(figure, [max(of_cases) if figure.goal is None else min(of_cases)])


if __name__ == "__main__":
    main()
