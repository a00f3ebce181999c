# SPDX-License-Identifier: Apache-2.0
"""DPO and KTO with default flags: policy and reference agree at the start, and nothing turns NaN,
as it has with cuDNN's attention in other trainers."""

import math
from functools import partial
from pathlib import Path

from safetensors.torch import load_file
from shared.real_sizes import write_pairs

from real_gpu.gradients import SMALL
from real_gpu.workbench import evaluations_of, result_of, steps_of

_FIRST_LOSS = {"dpo": math.log(2), "kto": 0.5}


def train_on_pairs(bench, lengths, steps, mode="dpo", model=("qwen2.5-0.5b", 4), **flags):
    shortest, longest = map(bench.scaled, lengths)
    steps = 3 if bench.is_rehearsal else steps
    run = bench.train(
        model=bench.model(*model, **SMALL),
        data=write_pairs(Path("pairs.jsonl"), 4 * steps + 16, shortest, longest),
        training_mode=mode,
        seq_len=longest + 64,
        max_steps=steps,
        val_rows=16,
        eval_every=0,
        **flags,
    )
    trained, before = steps_of(run), evaluations_of(run)[0]
    bench.note(first_step=trained[0], before=before["metrics"])
    assert len(trained) == steps and all(step["grad_norm"] > 0 for step in trained)
    assert abs(trained[0]["loss"] - _FIRST_LOSS[mode]) <= 0.002, trained[0]
    assert before["metrics"]["margin"] == 0 and before["metrics"]["accuracy"] == 0.5, before
    adapter = load_file(Path(result_of(run), "adapter_model.safetensors"))
    assert all(tensor.isfinite().all() for tensor in adapter.values())


_MIXED, _LONG = (30, 768), (2600, 6000)  # The longer rows have more than 4,096 tokens.
CASES = {
    "dpo_long": partial(train_on_pairs, lengths=_LONG, steps=8),
    "kto_long": partial(train_on_pairs, lengths=_LONG, steps=8, mode="kto"),
    "dpo_experts": partial(train_on_pairs, lengths=_LONG, steps=2, model=("qwen3-30b-a3b", 2)),
    "dpo_many_steps": partial(train_on_pairs, lengths=_MIXED, steps=64),
    "dpo_unpacked": partial(train_on_pairs, lengths=_MIXED, steps=64, packing="off"),
}
