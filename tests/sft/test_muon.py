# SPDX-License-Identifier: Apache-2.0
"""--optimizer muon against PyTorch's Muon and AdamW, across a resume, and with FSDP."""

from dataclasses import replace

import pytest
import torch
from shared.combinations import VARIANT
from shared.training.forked_ranks import together
from shared.training.loading import load, make_options
from shared.training.sharding import FULL, apart, last_state, line

from yeto.backends.torch.muon import is_hidden_matrix, muon_update
from yeto.backends.torch.optimizer import Optimizer
from yeto.tasks.causal_lm.model import tensor_kind


@pytest.mark.parametrize(
    ("tuning", "dtype"), [("full", torch.float32), ("lora", torch.bfloat16)], ids=str
)
def test_updates_are_those_of_pytorchs_muon_and_adamw(llama_folder, rows_file, tuning, dtype):
    flags = f"--optimizer muon --tuning {tuning} --weight-decay 0.3 --betas 0.8,0.9"
    options = make_options(llama_folder, rows_file, *flags.split())
    adapted, loss, _ = load(options)
    ours = Optimizer(replace(adapted, dtype=dtype), loss, options).inner
    before = [tensor.detach().clone() for tensor in adapted.tensors]
    copies = [torch.nn.Parameter(tensor.clone()) for tensor in before]
    hidden = [one for name, one in zip(adapted.names, copies, strict=True) if "_proj" in name]
    others = [one for name, one in zip(adapted.names, copies, strict=True) if "_proj" not in name]
    assert hidden and bool(others) == (tuning == "full")
    theirs = [
        torch.optim.Muon(hidden, weight_decay=0.3, momentum=0.8, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW([{"params": others}], betas=(0.8, 0.9), weight_decay=0),
    ]
    torch.manual_seed(0)
    for rate in (0.01, 0.03, 0.02):
        for tensor, copy in zip(adapted.tensors, copies, strict=True):
            tensor.grad = torch.randn_like(tensor)
            copy.grad = tensor.grad.clone()
        for optimizer in (ours, *theirs):
            for group in optimizer.param_groups:
                group["lr"] = rate
            optimizer.step()
    for name, first, found, expected in zip(
        adapted.names, before, adapted.tensors, copies, strict=True
    ):
        limit = 0.03 if "_proj" in name else 1e-5  # PyTorch's Muon computes in bfloat16.
        assert (found - expected).norm() <= limit * (expected - first).norm(), name


def test_each_stacked_matrix_keeps_its_singular_vectors_and_zero_stays_zero():
    torch.manual_seed(0)
    matrices = torch.randn(3, 24, 8) * torch.tensor([1e-3, 1e3, 0])[:, None, None]
    updates = muon_update(matrices)
    assert not updates[2].any()
    for matrix, update in zip(matrices[:2], updates[:2], strict=True):
        u, _, vt = torch.linalg.svd(matrix, full_matrices=False)
        core = u.T @ update @ vt.T / (0.2 * 24**0.5)
        torch.testing.assert_close(core, core.diag().diag(), rtol=0, atol=1e-4)
        assert 0.65 < core.diag().min() and core.diag().max() < 1.25


@pytest.mark.parametrize(
    ("name", "dimensions", "hidden"),
    [
        ("model.layers.0.mlp.experts.gate_up_proj", 3, True),
        ("model.layers.0.mlp.experts.gate_up_proj_bias", 2, False),
        ("model.layers.0.linear_attn.conv1d.weight", 3, False),
        ("model.embed_tokens.lora_embedding_A", 2, False),
        ("transformer.wpe.weight", 2, False),
        ("lm_head.weight", 2, False),
    ],
)
def test_only_hidden_matrices_get_muon(name, dimensions, hidden):
    assert is_hidden_matrix(name, tensor_kind(name), torch.empty([2] * dimensions)) == hidden


@VARIANT
def test_a_run_with_fsdp_resumes_on_one_rank_as_if_never_stopped(llama_folder, rows_file, tmp_path):
    more = ["--optimizer", "muon", "--schedule", "constant", "--warmup", "0", *FULL]
    for out, ranks, steps in (("whole", 1, 3), ("resumed", 2, 2), ("resumed", 1, 3)):
        run = line(llama_folder, rows_file, tmp_path / out, ranks, 4 // ranks, *more)
        assert together([*run, "--local-steps", str(steps)], ranks) == [0] * ranks
    whole, resumed = (last_state(tmp_path / out).tensors for out in ("whole", "resumed"))
    kinds = {key.rpartition("/")[2] for key in whole["optimizer-0.safetensors"]}
    assert kinds == {"momentum_buffer", "exp_avg", "exp_avg_sq", "step"}
    for file in ("params-0.safetensors", "optimizer-0.safetensors"):
        assert apart(whole[file], resumed[file]) <= 1e-5, file
