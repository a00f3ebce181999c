# SPDX-License-Identifier: Apache-2.0
"""Two steps of SGD on all rows. The judge recomputes the second one, in which both factors of LoRA
have a gradient, from the version that the run has saved after the first.

The mean loss of a random model hardly depends on its attention masks, but the gradient does.
"""

import random
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import torch
from shared.real_sizes import write_pairs, write_rows

from real_gpu import judge
from real_gpu.workbench import result_of, steps_of, versions_of

SGD = {
    "optimizer": "sgd", "betas": "0,0.999", "weight_decay": 0, "learning_rate": 0.1,
    "schedule": "constant", "warmup": 0, "max_steps": 2, "save_steps": 1,
}  # fmt: skip
FUSED = "FlashAttention", "Liger"
SMALL = {"vocab_size": 32768}  # The judge keeps all logits in float32.
_MIXED = 40, 100, 600, 1500
# Some are shorter than a convolution's kernel, and some end around a chunk of the delta rule.
_SHORT = *(2 + number % 8 for number in range(64)), 63, 64, 65
_LONG_ROW = 4096  # The judge's scores of a longer one take gigabytes.


def write_tokens(bench, lengths):
    draw = random.Random(0)
    rows = ([draw.randrange(3, 2000) for _ in range(bench.scaled(length))] for length in lengths)
    return write_rows(Path("rows.jsonl"), ({"input_ids": ids, "labels": ids} for ids in rows))


def judge_steps(bench, base, data, kernels=FUSED, spoil=None, **flags):
    """`spoil` changes the judge's model as a known bug would, which the limits must then notice."""
    rows = judge.read_rows(data, base)
    longest = max(len(ids) for row in rows for ids, _ in row)
    flags |= {"batch_examples": len(rows), "seq_len": longest + 8}
    run = bench.train(kernels=kernels, model=base, data=data, **SGD | flags)
    first, second = steps_of(run)
    saved = next(one["place"] for one in versions_of(run) if one["step"] == 1)
    load = partial(judge.load, base, nf4=flags.get("base_quantization") == "nf4")
    with bench.lock("large") if longest > _LONG_ROW else nullcontext():
        if len(rows[0]) == 1:
            judge.check_loss(first["loss"], judge.loss(load(), rows))
        _, rounded = judge.gradient(load(saved, torch.bfloat16), rows)
        model = load(saved)
        loss, exact = judge.gradient(model, rows)
        if spoil:
            spoil(model := load(saved))
            _, error, limit = judge.gradient_errors(judge.gradient(model, rows)[1], exact, rounded)
            assert error > limit, "the judge would not notice the bug"
        before, after = judge.trained(model), judge.trained(load(result_of(run)))
        rate = second["lr"] / max(1.0, second["grad_norm"])  # The gradient is clipped to 1.
        found = {name: (before[name] - after[name]).detach() / rate for name in exact}
        for name, one in rounded.items():  # A small update is also rounded when it is added.
            rounded[name] = (before[name] - (before[name] - rate * one)).detach() / rate
        worst, error, limit = judge.gradient_errors(found, exact, rounded)
        norm, norm_limit = judge.norm(exact), judge.norm_limit(exact, rounded)
        del model, before, after, found, exact, rounded
        torch.cuda.empty_cache()
    bench.note(loss=[second["loss"], loss], gradient_norm=[second["grad_norm"], norm])
    bench.note(worst_tensor=worst, gradient_error=error, gradient_limit=limit)
    assert error <= limit, f"the gradient of {worst} is off by {error:.3f}, over {limit:.3f}"
    assert abs(second["grad_norm"] / norm - 1) <= norm_limit, f"the judge's norm is {norm}"
    # DPO's loss is a small difference of large sums.
    judge.check_loss(second["loss"], loss, judge.LOSS_ERROR if len(rows[0]) == 1 else 0.05)
    return run


def case(name, layers, lengths, changes=SMALL, **flags):
    def run(bench):
        base = bench.model(name, layers, **changes)
        return judge_steps(bench, base, write_tokens(bench, lengths), **flags)

    return run


def dpo(bench):
    data = write_pairs(Path("pairs.jsonl"), 6, bench.scaled(100), bench.scaled(900))
    base = bench.model("qwen3-8b", 2, **SMALL)
    judge_steps(bench, base, data, training_mode="dpo", learning_rate=0.03)


def _without_sinks(model):
    for name, weight in model.named_parameters():
        if name.endswith("sinks"):
            weight.data.zero_()


def wide_heads(bench, **flags):
    """Gemma 4's global heads are too wide for FlashAttention, and its last layers take their keys
    and values from earlier ones."""
    sliding, full, heads, length = "sliding_attention", "full_attention", 16, 8192
    changes = SMALL | {"num_kv_shared_layers": 2, "num_attention_heads": heads}
    changes["layer_types"] = [sliding, sliding, sliding, full, sliding, full]
    run = case("gemma4-e2b", 6, (300, 700, 1500, length), changes, **flags)(bench)
    if flags.get("gradient_checkpointing") and not bench.is_rehearsal:
        peak = steps_of(run)[-1]["mem_bytes"]
        bench.note(peak_bytes=peak)
        assert peak < 8 * heads * length**2, "the run has kept the scores of whole heads"


_FLOAT32 = SMALL | {"stored": torch.float32}  # A result in bf16 would round the update.
_SINKS = SMALL | {"num_local_experts": 4, "sliding_window": 128}
_SINK_ROWS = *range(100, 600, 16), 4200
_RECURRENT = "delta rule of", "convolution of", "gated norm of"
_LFM2 = SMALL | {"full_attn_idxs": [2]}
CASES = {
    "hybrid": case("qwen3.5-9b", 4, (*_SHORT, 600), kernels=[*FUSED, *_RECURRENT]),
    "hybrid_unpacked": case("qwen3.5-9b", 4, _SHORT, packing="off", kernels=_RECURRENT),
    "wide_heads": wide_heads,
    "wide_heads_recomputed": partial(wide_heads, gradient_checkpointing="on"),
    "sinks": case("gpt-oss-20b", 2, _SINK_ROWS, _SINKS, spoil=_without_sinks),
    "sinks_full": case("gpt-oss-20b", 2, _MIXED, _SINKS | _FLOAT32, tuning="full"),
    "long_row": case("qwen3-1.7b", 2, (50, 9000, 300), kernels=[*FUSED, "cuDNN"]),
    "experts": case("qwen3-30b-a3b", 2, _MIXED, kernels=[*FUSED, "Triton"]),
    "dense": case("qwen3-8b", 2, _MIXED, {}),
    "windowed": case("gemma3-4b", 2, _MIXED, SMALL | {"sliding_window_pattern": 2}),
    "convolution": case("lfm2-1.2b", 4, _SHORT, _LFM2, kernels=["convolution of"]),
    "convolution_unpacked": case(
        "lfm2-1.2b", 4, _SHORT, _LFM2, packing="off", kernels=["convolution of"]
    ),
    "nf4": case("qwen3-8b", 2, _MIXED, base_quantization="nf4"),
    "full": case("qwen3-1.7b", 2, _MIXED, _FLOAT32, tuning="full"),
    "dpo": dpo,
}
