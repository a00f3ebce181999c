# SPDX-License-Identifier: Apache-2.0
"""Whole runs on quantized checkpoints, from `yeto launch` to the commands that use the result."""

import json

import pytest
import torch
from safetensors.torch import load_file
from shared.models.chat_fixtures import write_rows
from shared.models.family_fixtures import open_published
from shared.models.quantized_fixtures import make_checkpoint
from shared.runs.islands import islands

assert islands  # a fixture
pytestmark = pytest.mark.slow(reason="test_quantized_checkpoints.py has quick tests of the parts")


def use_checkpoint(islands, layout):
    islands.use_torch()
    islands.model = make_checkpoint(islands.folder, layout).quantized


def train(islands, name, *flags):
    run = islands.launch(name, 1, *flags)
    run.expect_end("SUCCEEDED")
    return run, json.loads((run.output / "summary.json").read_text())


def expect_success(done):
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("layout", ["nf4-experts", "mxfp4"])
def test_an_adapter_is_trained_resumed_branched_into_dpo_and_used(islands, layout):
    use_checkpoint(islands, layout)
    first, summary = train(islands, "first", "--local-steps=4", "--inner-lr=0.01", "--ranks=2")
    assert summary["heldout_loss_after"] < summary["heldout_loss_before"]
    snapshot = max((first.folder / "islands/0/snapshots").glob("step-*"))
    flags = "--local-steps=8", "--inner-lr=0.01", "--ranks=2"
    _, resumed = train(islands, "resumed", f"--resume-from={snapshot}", *flags)
    assert resumed["heldout_loss_after"] < summary["heldout_loss_after"]

    pairs = [{"prompt": f"Question {i}?", "chosen": " Yes.", "rejected": " No."} for i in range(40)]
    write_rows(islands.rows, pairs[2:])
    write_rows(islands.heldout, pairs[:2])
    flags = "--training-mode=dpo", "--local-steps=4", "--inner-lr=0.003"
    branch, summary = train(islands, "branch", f"--branch-from={first.output}", *flags)
    assert summary["heldout_loss_after"] < summary["heldout_loss_before"]
    expect_success(islands("merge", str(branch.output), "--out=merged", "--check=2"))
    expect_success(islands("chat", str(branch.output), "--prompt=Hi", "--max-new-tokens=2"))


def test_full_tuning_with_fsdp_delivers_and_exports_a_plain_model(islands):
    use_checkpoint(islands, "fp8-partial-blocks")
    flags = "--tuning=full", "--shard=fsdp", "--ranks=2", "--local-steps=4", "--inner-lr=0.003"
    run, summary = train(islands, "full", *flags)
    assert summary["heldout_loss_after"] < summary["heldout_loss_before"]
    expect_success(islands("export", "full", "--out=exported", f"--base={islands.model}"))
    folders = run.output, islands.folder / "exported"
    for folder in folders:
        assert not hasattr(open_published(folder).config, "quantization_config")
    torch.testing.assert_close(*(load_file(one / "model.safetensors") for one in folders))
