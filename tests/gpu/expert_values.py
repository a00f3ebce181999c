# SPDX-License-Identifier: Apache-2.0
"""The kernels for experts in Triton's interpreter, which has no bf16."""

import os
from pathlib import Path

os.environ["TRITON_INTERPRET"] = "1"

import torch  # noqa: E402
from shared.models.family_fixtures import make_published  # noqa: E402
from shared.models.kernel_fixtures import available  # noqa: E402
from shared.models.model_fixtures import load, stir  # noqa: E402

from yeto.kernels import expert_kernels, expert_projection, plan  # noqa: E402
from yeto.kernels.expert_projection import Adapter, Experts, Routes, project  # noqa: E402
from yeto.learner.fast_paths import FastPath  # noqa: E402

with_kernels = available(FastPath.EXPERTS)


def gradients(model):
    model.zero_grad()
    ids = torch.arange(3, 20)[None]
    loss = model(input_ids=ids, labels=ids, use_cache=False).loss
    loss.backward()
    return {name: one.grad for name, one in model.named_parameters()} | {"loss": loss}


def tiny_model(family, flags):
    folder = Path(family)
    if not folder.exists():
        make_published(folder, family)
    adapted = load(folder, *flags.split())
    torch.manual_seed(0)
    if "--tuning=full" not in flags:
        stir(adapted)
    return adapted.model


def check_tile_edges():
    for sizes, depth, width, rank in [
        ([0, 64, 65, 0, 1], 33, 129, 17),
        ([128, 0], 64, 7, 1),
        ([0, 0, 1], 1, 16, 3),
    ]:
        experts = len(sizes)
        ids = torch.repeat_interleave(torch.tensor(sizes))[torch.randperm(sum(sizes))]
        shapes = [(experts, *one) for one in [(width, depth), (rank, depth), (width, rank)]]
        leaves = [torch.randn(one, requires_grad=True) for one in [(len(ids), depth), *shapes]]
        x, weight, a, b = leaves
        found = project(x, weight, True, Adapter(a, b, 0.25), Routes(ids, experts))
        expected = torch.einsum("si,soi->so", x, (weight + 0.25 * b @ a)[ids])
        grad = torch.randn_like(expected)
        both = [(out, *torch.autograd.grad(out, leaves, grad)) for out in (found, expected)]
        torch.testing.assert_close(*both, rtol=1e-4, atol=1e-4)


def check_half_precision():
    for weights in (torch.float16, torch.float32):
        with with_kernels:
            kernels = plan.choose(
                [Experts.of(torch.float16, weights, 144, 80)], torch.device("cpu")
            )
        assert kernels.choices[0].trials[0].ratio < 0.5


def check_models():
    expert_projection._UNPACKED_VALUES = 3500  # Several uneven parts.
    for family, flags in [
        ("qwen3_moe", "--base-quantization=nf4 --gradient-checkpointing=on"),
        ("qwen3_moe", "--lora-expert-r=0"),
        ("qwen3_moe", "--tuning=full"),
        ("gpt_oss", "--lora-expert-r=3"),
        ("gpt_oss", "--tuning=full"),
        ("llama4", "--base-quantization=nf4"),
        ("nemotron_h", "--lora-expert-r=3"),
    ]:
        assert has_kernel_and_same_gradients(family, flags), (family, flags)


def has_kernel_and_same_gradients(family, flags):
    expected = gradients(tiny_model(family, flags))
    with with_kernels:
        model = tiny_model(family, flags)
    torch.testing.assert_close(gradients(model), expected, rtol=1e-3, atol=1e-5)
    return plan.plan_of(model).uses(Experts)


def check_a_wrong_kernel_is_not_used():
    expert_kernels.matrix_gradient = lambda matrices, *_: torch.zeros_like(matrices)
    for flags in ("--lora-expert-r=3", "--tuning=full"):
        assert not has_kernel_and_same_gradients("qwen3_moe", flags)


torch.manual_seed(0)
for name, check in globals().copy().items():
    if name.startswith("check_"):
        check()
        print(f"passed: {name}")
