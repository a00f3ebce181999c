# SPDX-License-Identifier: Apache-2.0
"""Fine-tuning of the 135M model: beside TRL, and what the parts around a step cost.

    make bench BENCH=sft
    scripts/bench sft -- [--only PART] [--steps 20] [--runs 3]

trainers  Yeto and TRL's SFTTrainer with PEFT in turn: fp32, LoRA of rank 16 on all linear layers,
          blocks computed again in the backward pass, the same rows, targets, first values and
          rates; steps of two sequences of 512 tokens. The rows share no prompt.
          TRL is installed into build/bench-trl.
long      the same two trainers on one row of 8,192 tokens, one step each; only by name.
costs     token cache, preview, time to the first step, NF4, boundary, snapshots.
first_step
          of the costs, only the time to the first step.
default_gain
          the drop in held-out loss on 200 short rows: `yeto launch` with only --gpu (--islands of
          one core), --model, --data and --lr, over TRL with its default 3 epochs of batches of 8
          and linear decay. TRL gets the same peak rate, LoRA settings and loss on answers only.
fleet_gain
          the drop in held-out loss of a tiny model on several fleets over that on one island, with
          default flags, for SFT, DPO, KTO and diffusion; only by name.
default_share
          the drop with default flags over the best of five other settings; only by name.
save_steps
          the time of a rented run whose config has save_steps and save_total_limit: 1, over that
          without these keys; only by name.
compare   three learning rates, with a kill: the scores of yeto compare against Transformers'.
seeds     how often yeto compare calls two seeds of one job different. Both only by name.
optimizers
          the held-out loss of eight real islands with AdamW and with Muon, each at several
          learning rates; only by name.
parity    the held-out loss of both trainers after a longer run; only by name, as `make soak` does.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from pathlib import Path

import torch
from transformers.utils import logging

from bench.sft import (
    costs,
    default_share,
    defaults,
    fleet_gain,
    long_rows,
    optimizers,
    save_steps,
    trainers,
    verdict,
)
from bench.sft.rows import all_rows, without_shared_prefix
from scripts import demo_model

STEPS, UNPACKED_STEPS, PARITY_STEPS = 20, 5, 40


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.sft", description="Fine-tuning beside TRL.")
    parts = [
        "trainers",
        "long",
        "costs",
        "first_step",
        "default_gain",
        "fleet_gain",
        "default_share",
        "save_steps",
        "compare",
        "seeds",
        "optimizers",
        "parity",
    ]
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--steps", type=int, help=f"of each arm ({STEPS}; parity {PARITY_STEPS})")
    parser.add_argument("--runs", type=int, default=3, help="of each arm, alternating")
    parser.add_argument("--islands", type=int, default=2, help="of default_gain")
    options = parser.parse_args()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    torch.set_num_threads(1)
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    base, rows = demo_model.fetch(), all_rows()
    with tempfile.TemporaryDirectory(prefix="yeto-sft-") as name:
        folder = Path(name)
        if options.only in (None, "trainers"):
            varied = without_shared_prefix(rows)
            contest = trainers.Contest(base, varied, options.steps or STEPS, folder / "packed")
            short = trainers.Contest(base, varied, UNPACKED_STEPS, folder / "unpacked")
            trainers.compare(contest, short, options.runs)
        if options.only == "long":
            long_rows.compare(base, rows, folder / "long")
        if options.only in (None, "costs"):
            costs.cache_build(base, rows, options.runs, folder)
            costs.first_preview(base, rows, options.runs, folder)
            costs.first_step(base, rows, options.runs, folder)
            costs.nf4_bytes(base)
            costs.boundary_and_snapshots(base, rows, folder)
        if options.only == "first_step":
            costs.first_step(base, rows, options.runs, folder)
        if options.only in (None, "default_gain"):
            defaults.default_gain(base, rows, options.islands, folder / "defaults")
        if options.only == "fleet_gain":
            fleet_gain.measure(folder)
        if options.only == "default_share":
            default_share.measure(base, rows, folder)
        if options.only == "save_steps":
            save_steps.measure(options.runs, folder)
        if options.only == "compare":
            verdict.rates(base, rows, folder / "rates")
        if options.only == "seeds":
            verdict.seeds(base, rows, folder / "seeds")
        if options.only == "optimizers":
            optimizers.compare(base, rows, folder)
        if options.only == "parity":
            contest = trainers.Contest(base, rows, options.steps or PARITY_STEPS, folder / "long")
            contest.train("yeto")
            contest.train("trl")
            contest.print_loss_gap("sft/held_out_loss_long")


if __name__ == "__main__":
    main()
