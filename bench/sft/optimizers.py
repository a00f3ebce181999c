# SPDX-License-Identifier: Apache-2.0
"""Muon beside AdamW on a pretrained model: LoRA on eight islands that `yeto launch` starts."""

from pathlib import Path

from bench.figures import Figure, print_figure
from bench.sft.arms import marked_tokenizer
from bench.sft.defaults import launch
from bench.sft.rows import Row, write
from bench.sft.trainers import encode, held_out_loss

ISLANDS, ROWS, HELD_OUT_ROWS, SEQ_LEN = 8, 384, 96, 96
RATES = (3e-4, 1e-3, 3e-3)


def compare(base: Path, rows: list[Row], folder: Path) -> None:
    tokenizer = marked_tokenizer(base)
    short = [row for row in rows if encode(tokenizer, row)["input_ids"].numel() <= SEQ_LEN]
    held_out, data = short[:HELD_OUT_ROWS], short[HELD_OUT_ROWS:][:ROWS]
    if len(data) < ROWS:
        raise SystemExit(f"sft: this Python's library gives only {len(short)} short rows")
    file = write(folder / "rows.jsonl", data)
    untrained = held_out_loss(base, None, held_out)
    print(f"held-out loss: untrained {untrained:.4f}", flush=True)

    def loss_after(optimizer: str, rate: float) -> float:
        # With static sharding, every run gives an island the same rows.
        adapter = launch(
            base, file, ISLANDS, folder / f"{optimizer}-{rate}", "--optimizer", optimizer,
            "--inner-lr", rate, "--epochs", 1, "--seq-len", SEQ_LEN, "--batch-tokens", SEQ_LEN,
            "--data-sharding", "static", "--exchange", "weights",
        )  # fmt: skip
        loss = held_out_loss(base, adapter, held_out)
        print(f"held-out loss: {optimizer} at {rate:g} {loss:.4f}", flush=True)
        return loss

    adamw, muon = (
        untrained - min(loss_after(optimizer, rate) for rate in RATES)
        for optimizer in ("adamw", "muon")
    )
    print_figure(Figure("sft/muon_gain", "x AdamW's drop in held-out loss"), [muon / adamw])
