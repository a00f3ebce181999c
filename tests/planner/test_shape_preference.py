# SPDX-License-Identifier: Apache-2.0
"""The plan of a preference run counts its extra passes and its second answer."""

from shared.runs.shape_fixtures import answer, model, shape

__all__ = ["model"]  # a fixture


def test_forward_passes_without_gradients_slow_a_plan_down(model):
    flags = "--model", model, "--gpu=aws:1xh100", "--micro-batch-size=1"
    sft, dpo, kto = (
        1 / answer(*flags, f"--training-mode={mode}")["tokens_per_s"]
        for mode in ("sft", "dpo", "kto")
    )
    # A LoRA step costs about two forward passes.
    assert 1.4 < dpo / sft < 1.6 and 2.3 < kto / sft < 2.7


def test_a_pair_needs_the_memory_of_two_sequences(model):
    flags = "--model", model, "--gpu=aws:1xh100", "--gradient-checkpointing=off"

    def most_rows(mode):
        line = *flags, f"--training-mode={mode}"
        sizes = (64, 32, 16, 8, 4, 2, 1)
        return next(n for n in sizes if not shape(*line, f"--micro-batch-size={n}").returncode)

    assert most_rows("sft") == 2 * most_rows("dpo")


def test_only_the_torch_backend_is_planned(model):
    done = shape("--model", model, "--training-mode=dpo", "--gpu=aws:8xh100[backend=megatron]")
    assert done.returncode and "does not support --training-mode dpo" in done.stderr
