# SPDX-License-Identifier: Apache-2.0
"""The share of the time in which the GPU waits for exchanges and snapshots.

One of two islands of eight H100s trains the long rows with default flags. exchange_island.py says
what is run and what is assumed.
"""

from pathlib import Path

from gpu_models import model_folder
from gpu_traces import write_rows

from bench.gpu_trace.estimates import HERE, report, run_search

JOBS = {
    "lora": ("qwen3.5-9b", ["--exchange=gradients"]),
    "full": ("qwen3-8b", ["--exchange=weights", "--tuning=full"]),
}


def exchange_wait(folder: Path) -> None:
    rows = write_rows(folder / "long.jsonl", rows="long")
    shares = []
    for name, (model, flags) in JOBS.items():
        run_folder = folder / f"exchange-{name}"
        run_folder.mkdir()
        inputs = [f"--model={model_folder(model, folder)}", f"--data={rows}"]
        shares.append(run_search([HERE / "exchange_island.py", *inputs, *flags], run_folder, "- "))
        report(f"exchange_wait_{name}", shares[-1], "of the time")
    report("exchange_wait", max(shares), "of the time", limit=0.05)
