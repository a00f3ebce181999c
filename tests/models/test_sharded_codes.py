# SPDX-License-Identifier: Apache-2.0
"""FSDP keeps the bytes of 4-bit weights, also with the copy that PyTorch makes on CUDA."""

import importlib

import pytest
import torch
from shared.models.family_fixtures import make_published
from shared.models.family_runs import HELDOUT
from shared.models.model_fixtures import load
from shared.models.quantized_fixtures import make_checkpoint
from shared.training.forked_ranks import on_ranks

from yeto.backends.torch import fsdp_compat
from yeto.errors import YetoError

importlib.import_module("torch.distributed.fsdp")  # Here, and not again in every forked rank.

NF4 = "--base-quantization=nf4"
SHARDED = "--shard=fsdp", "--ranks=2"


@pytest.fixture(autouse=True)
def cuda_copy(monkeypatch):
    """CUDA's kernel passes 16-bit floats through float32, which turns every NaN into 0x7FFF."""
    plain = torch._foreach_copy_

    def copy(targets, sources):
        plain(targets, sources)
        for target in targets:
            if target.dtype in (torch.bfloat16, torch.float16):
                target.view(torch.int16).masked_fill_(target.isnan(), 0x7FFF)

    monkeypatch.setattr(torch, "_foreach_copy_", copy)


def logits(folder, *flags):
    adapted = load(folder, *flags)
    with torch.no_grad():
        return adapted.run(lambda: adapted.model(input_ids=torch.tensor(HELDOUT[:1])).logits)


def expect_the_logits_of_one_rank(folder, *flags):
    alone = logits(folder, *flags)

    def sharded(_ranks):
        assert torch.equal(logits(folder, *flags, *SHARDED), alone)

    assert on_ranks(2, sharded) == [0, 0]


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
def test_nf4(tmp_path, dtype):
    expect_the_logits_of_one_rank(make_published(tmp_path, "qwen3_moe"), NF4, f"--dtype={dtype}")


@pytest.mark.parametrize("layout", ["mxfp4", "nf4-experts"])
def test_stored_codes(tmp_path, layout):
    expect_the_logits_of_one_rank(make_checkpoint(tmp_path, layout).quantized, "--dtype=bf16")


def test_nf4_where_pytorch_shards_only_floats(tmp_path, monkeypatch):
    monkeypatch.setattr(fsdp_compat, "BYTES_DTYPE", torch.float32)
    expect_the_logits_of_one_rank(make_published(tmp_path, "qwen3_moe"), NF4, "--dtype=fp16")


def test_a_gather_that_changes_bytes_is_refused_at_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr(fsdp_compat, "BYTES_DTYPE", torch.float16)
    folder = make_published(tmp_path, "qwen3_moe")

    def start(_ranks):
        with pytest.raises(YetoError, match=r"FSDP changes the weights.*packed"):
            load(folder, NF4, "--dtype=fp16", *SHARDED)

    assert on_ranks(2, start) == [0, 0]
