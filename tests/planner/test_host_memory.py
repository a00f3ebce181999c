# SPDX-License-Identifier: Apache-2.0
"""The host memory in plans: against the peak of real learners, and what follows from it."""

import ctypes
import json
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from shared.combinations import variant
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.runs.shape_fixtures import CONFIG, answer, model
from shared.runs.syncer_process import Syncer
from shared.stranger.wire import key_of
from shared.training.forked_ranks import codes, forked

from yeto.learner.cli import main
from yeto.learner.training.loop import TrainingLoop

__all__ = ["model"]  # a fixture

M_MMAP_THRESHOLD = -3  # Of glibc.
# 27 million values.
LARGE = {"hidden_size": 512, "intermediate_size": 1536, "num_hidden_layers": 8, "head_dim": 128}
QWEN3_06B = {
    "model_type": "qwen3", "num_hidden_layers": 28, "hidden_size": 1024, "head_dim": 128,
    "num_attention_heads": 16, "intermediate_size": 3072, "vocab_size": 151936,
    "tie_word_embeddings": True,
}  # fmt: skip


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    make_model(folder / "tiny")
    make_model(folder / "large", num_key_value_heads=4, **LARGE)
    write_rows(folder / "rows.jsonl", [talk(f"{i}?", f"{i}.") for i in range(48)])
    return folder


def learn_with_snapshots(line):
    """Takes a snapshot whenever the last one is written."""
    between_steps = TrainingLoop._between_steps

    def with_snapshot(loop, *arguments, **named):
        between_steps(loop, *arguments, **named)
        is_free = loop._exchange.may_pause and not loop._parts.checkpointer.is_busy()
        if loop._ranks.share(loop._state.counts.steps and is_free):
            loop._exchange.save()

    TrainingLoop._between_steps = with_snapshot
    # Freed tensors go back to the system, as the larger ones of a real model always do.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 17)
    return main(line)


def memory_sizes(pid):
    """In bytes, by their names in /proc. Empty once the process has ended."""
    with suppress(OSError):
        lines = re.findall(r"(\w+):\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
        return Counter({name: 1024 * int(size) for name, size in lines})
    return Counter()


def peak_bytes(pids):
    """Of the largest of these processes, which must succeed. Without mapped files, which the kernel
    can drop."""
    most = {pid: Counter() for pid in pids}
    with ThreadPoolExecutor(1) as pool:
        exits = pool.submit(codes, pids)
        while not exits.done():
            for pid in pids:
                most[pid] |= memory_sizes(pid)
            time.sleep(0.005)  # The sampling interval: /proc announces no change.
    assert exits.result() == [0] * len(pids)
    # Samples miss short peaks on a busy machine. The kernel's own mark does not, but it has files.
    return max(
        max(one["RssAnon"], one["VmHWM"] - one["RssFile"] - one["RssShmem"])
        for one in most.values()
    )


def measured_bytes(folder, flags, syncer_flags, ranks):
    folder.mkdir()
    syncer = Syncer(folder)
    syncer.start(*syncer_flags, learners="1", lease_ms="60000")
    (key := folder / "seat.key").touch(0o600)
    key.write_text(key_of(bytes.fromhex(syncer.token.read_text()), "yeto-seat-0").hex())
    line = [
        *flags, f"--out-dir={folder}/out", f"--syncer=@{folder}/endpoint.json",
        f"--token-file={key}", "--run-id=r1", "--seat=0", "--seats=1", "--device=cpu",
        "--threads=1", f"--ranks={ranks}", "--snapshot-keep=1",
    ]  # fmt: skip
    try:
        return peak_bytes(forked(ranks, lambda _: learn_with_snapshots(line)))
    finally:
        syncer.process.kill()
        syncer.process.wait()


def planned_bytes(flags, ranks):
    """Each rank stands for a machine. Cores train in the host's memory, so both parts count."""
    machines = "local:1xcpu" if ranks == 1 else "ssh:2x1xcpu@a+b"
    memory = answer(*flags, f"--gpu={machines}")["islands"][0]["memory"]
    return 1e9 * (memory["per_gpu_gb"] + memory["host_need_gb"])


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads Linux's /proc")
@pytest.mark.parametrize(
    ("exchange", "codec", "steps", "ranks"),
    [
        ("none", None, 2, 1),
        variant("weights", "f32", 6, 1),
        variant("weights", "bf16", 6, 1),
        variant("weights", "q4", 6, 1),
        variant("gradients", "q4", 4, 1),
        variant("none", None, 2, 2),
        variant("weights", "bf16", 6, 2),
        variant("gradients", "q4", 4, 2),
    ],
)
def test_the_plan_covers_the_peak_of_a_real_learner(
    inputs, tmp_path, exchange, codec, steps, ranks
):
    """What a tiny model needs is subtracted on both sides: it is the interpreter and libraries."""
    job = [f"--exchange={exchange}", "--tuning=full", "--seq-len=32", "--batch-examples=2"]
    job += ["--shard=fsdp"] * (ranks > 1)
    wire = [f"--wire-dtype={codec}"] if codec else []
    syncer = [job[0], *wire, *["--sync-interval-steps=0"] * (exchange == "weights")]
    learner = [f"--data={inputs}/rows.jsonl", f"--local-steps={steps}"]
    if exchange != "none":
        learner += ["--val-rows=2", "--eval-every=0.3"]

    def sizes(name):
        flags = [f"--model={inputs / name}", *job]
        measured = measured_bytes(tmp_path / name, [*flags, *learner], syncer, ranks)
        return planned_bytes([*flags, *wire], ranks), measured

    planned, measured = (a - b for a, b in zip(sizes("large"), sizes("tiny"), strict=True))
    assert measured <= planned
    # For sliced gradients the plan is known to be about 1.5 times the peak.
    assert planned <= (1.6 if (exchange, ranks) == ("gradients", 2) else 1.4) * measured


def change(model, **settings):
    Path(model, "config.json").write_text(json.dumps(CONFIG | settings))


def refusal_of_the_smallest_host(*flags):
    """The job must get the larger machine with one A10G, and be refused the one with 16 GiB."""
    assert answer(*flags, "--gpu=aws:1xa10g")["islands"][0]["memory"]["host_gb"] > 100
    (refusal,) = answer(*flags, "--gpu=aws:1xa10g[type=g5.xlarge]", code=1)["refusals"]
    assert "too little memory" in refusal["what"]
    return refusal


def test_full_tuning_of_a_small_model_needs_a_host_that_holds_a_checkpoint(model):
    change(model, **QWEN3_06B)
    refusal = refusal_of_the_smallest_host(f"--model={model}", "--tuning=full", "--exchange=none")
    assert "it fits with --tuning lora" in refusal["hint"]


@pytest.mark.parametrize("gpus", [1, 8])
def test_the_offloaded_activations_of_all_gpus_count(model, gpus):
    def memory(offload):
        flags = f"--model={model}", f"--gpu=ssh:{gpus}xh100@box", "--gradient-checkpointing=on"
        return answer(*flags, f"--activation-offload={offload}")["islands"][0]["memory"]

    on, off = memory("on"), memory("off")
    assert on["offloaded_gb"] > 0
    assert on["host_need_gb"] - off["host_need_gb"] == pytest.approx(gpus * on["offloaded_gb"])


def test_long_rows_need_a_host_that_holds_their_activations(model):
    change(model, max_position_embeddings=1 << 20)
    flags = f"--model={model}", "--base-quantization=nf4", "--seq-len=81920"
    hints = refusal_of_the_smallest_host(*flags)["hint"]
    assert any(hint.startswith("it fits with --seq-len") for hint in hints)
