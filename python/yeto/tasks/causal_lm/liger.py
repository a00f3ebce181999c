# SPDX-License-Identifier: Apache-2.0
"""Liger's Triton kernels for norms, rotary embedding and gated layers (Hsu and others, 2024). The
loss stays ours, which makes logits for targets only, and gets Liger's softmax."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import MethodType
from typing import Any

import torch

from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError, first_line, install_hint
from yeto.learner.fast_paths import FastPath, is_on
from yeto.learner.log import log
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm import _fused_norms, expert_forward
from yeto.tasks.causal_lm.loss import Batch, TargetLoss
from yeto.tasks.causal_lm.packing_check import evaluating, watched_embeddings

_WAY_OUT = "use --kernel-backend native"
# Relative, of loss and gradient. The gradient has been rounded in every layer.
_EXACT, _HALF = (1e-5, 1e-4), (1e-2, 1e-1)
_PROBE_TEXT = (
    "The train left the station early in the morning, and by noon it had reached the coast. Most "
    "of the passengers were on their way to the market, where they hoped to buy fresh fish. If a "
    "ticket costs 12 dollars, then three tickets cost 36 dollars."
)

_Results = tuple[torch.Tensor, torch.Tensor]  # The loss, and the gradients as one vector.


def enable(
    model: Any,
    loss: TargetLoss,
    dtype: torch.dtype,
    flag: str,
    ranks: Ranks,
    probe: Batch,
) -> bool:
    """Gives a Transformers model Liger's kernels if --kernel-backend `flag` allows it and they
    leave loss and gradients as they were. Otherwise the model is unchanged. All ranks call this.

    With the flag "liger" it raises YetoError instead of returning False: E_CONFLICT without CUDA,
    E_SETUP if the package does not work, E_MODEL if it cannot compute this model.
    """
    device = probe.ids.device
    if flag == "native" or (flag == "auto" and device.type != "cuda") or not is_on(FastPath.LIGER):
        return False
    _check_device(device)
    try:
        # A rank that failed inside a sharded pass would leave the others waiting.
        if problem := next(filter(None, ranks.gather(_setup_problem(device))), None):
            what = "Liger needs the package liger-kernel and a C compiler"
            raise YetoError("E_SETUP", what, problem, install_hint("a100-liger"))
        _patch_and_compare(model, loss, dtype, probe)
    except YetoError as error:
        if flag == "liger":
            raise
        log.warning(f"fused kernels are not used: {error.what} ({error.where})")
        return False
    loss.fuse_softmax(dtype, device)
    log.info("fused kernels: Liger")
    return True


def text_probe(tokenizer: Any, device: torch.device) -> Batch:
    """A probe for `enable`. It must be ordinary text: on arbitrary tokens, rounding in bf16 alone
    changes a pretrained model's gradient by more than the check allows."""
    ids = torch.tensor(tokenizer(_PROBE_TEXT).input_ids, device=device)
    count = len(ids) - 1
    return Batch(ids[None, :-1], torch.arange(count, device=device), ids[1:], count, ())


def switch(adapted: TrainableModel, loss: TargetLoss, probe: Batch) -> None:
    """As `enable` with the flag "liger"."""
    enable(adapted.base, loss, adapted.dtype, "liger", Ranks(), probe)


def _check_device(device: torch.device) -> None:
    if device.type != "cuda":
        what = "--kernel-backend liger needs a CUDA device"
        raise YetoError("E_CONFLICT", what, f"device {device.type}", _WAY_OUT)


def _setup_problem(device: torch.device) -> str | None:
    logging.getLogger("liger_kernel").setLevel(logging.ERROR)  # It lists other vendors' kernels.
    try:
        from liger_kernel.transformers import LigerRMSNorm

        LigerRMSNorm(64).to(device)(torch.ones(1, 64, device=device))
    except Exception as error:  # Compilers raise all kinds.
        return f"{type(error).__name__}: {first_line(error)}"
    return None


def _patch_and_compare(model: Any, loss: TargetLoss, dtype: torch.dtype, probe: Batch) -> None:
    with _undone_on_error(model):
        try:
            before = _loss_and_gradient(model, loss, probe)
            _patch(model)
            _fused_norms.install(model, dtype, probe.ids.device)
            problem = _difference(before, _loss_and_gradient(model, loss, probe), dtype)
        except Exception as error:  # The model's code and Liger's do not fit together.
            problem = f"Liger cannot compute this model: {first_line(error)}"
        if problem:
            raise YetoError("E_MODEL", problem, model.config.model_type, _WAY_OUT)


def _patch(model: Any) -> None:
    from liger_kernel.transformers import monkey_patch

    if model.config.model_type not in monkey_patch.MODEL_TYPE_TO_APPLY_LIGER_FN:
        raise LookupError("it has no kernels for this model type")
    # The entry that Transformers' Trainer uses too. `layer_norm` would replace PyTorch's class.
    monkey_patch._apply_liger_kernel_to_instance(
        model, cross_entropy=False, fused_linear_cross_entropy=False, layer_norm=False
    )
    _recompute_gated_products(model)
    expert_forward.install(model)  # Liger's kernel for experts waits for the GPU in each layer.


def _recompute_gated_products(model: Any) -> None:
    """The input of an adapted down projection is a sixth of what a layer would keep."""
    from liger_kernel.ops import LigerSiLUMulFunction
    from liger_kernel.transformers.swiglu import LigerQwen3MoeSwiGLUMLP, LigerSwiGLUMLP

    from yeto.backends.torch.lora import LoraLinear, Recomputed

    def forward(mlp: Any, x: torch.Tensor) -> torch.Tensor:
        source = Recomputed(LigerSiLUMulFunction.apply, (mlp.gate_proj(x), mlp.up_proj(x)))
        return mlp.down_proj(source.function(*source.tensors), source=source)

    plain = LigerSwiGLUMLP.forward, LigerQwen3MoeSwiGLUMLP.forward
    for layer in model.modules():
        if type(layer).__name__ == "Qwen3VLTextMLP":  # Liger leaves it out, unlike Qwen3's.
            layer.forward = MethodType(LigerSwiGLUMLP.forward, layer)
        is_plain = getattr(layer.forward, "__func__", None) in plain
        if is_plain and isinstance(layer.down_proj, LoraLinear) and is_on(FastPath.LORA):
            layer.forward = MethodType(forward, layer)


@contextmanager
def _undone_on_error(model: Any) -> Iterator[None]:
    """Liger changes the layers and the modules that define them. Their classes always come back,
    so that models which are built later are unchanged."""
    homes = {type(layer).__module__ for layer in model.modules()}
    spaces = [vars(sys.modules[home]) for home in homes if home.startswith("transformers.models.")]
    spaces += [space for layer in model.modules() for space in (vars(layer), layer._modules)]
    saved = [(space, dict(space)) for space in spaces]
    try:
        yield
    except BaseException:
        for space, old in saved:
            space.clear()
            space.update(old)
        raise
    for space, old in saved:
        space.update({name: value for name, value in old.items() if isinstance(value, type)})


def _difference(before: _Results, after: _Results, dtype: torch.dtype) -> str | None:
    limits = _EXACT if dtype == torch.float32 else _HALF
    for name, old, new, limit in zip(("loss", "gradient"), before, after, limits, strict=True):
        apart = float((new - old).norm() / old.norm())
        if not apart <= limit:
            return f"with Liger's kernels the {name} differs by {apart:.2g}; {limit:g} is allowed"
    return None


def _loss_and_gradient(model: Any, loss: TargetLoss, probe: Batch) -> _Results:
    """The gradients are those of the embedded tokens, which have passed every kernel, and of the
    adapters and norms that this rank holds whole. Those of experts or a model may not fit."""
    small = [
        one
        for name, one in model.named_parameters()
        if type(one) is torch.nn.Parameter and one.requires_grad
        if one.dim() == 1 or (".lora_" in name and ".experts." not in name)
    ]
    with evaluating(model), watched_embeddings(model) as embedded:
        total = loss(probe)
        parts = torch.autograd.grad(total, [*embedded, *small], materialize_grads=True)
    return total.detach(), torch.cat([part.flatten().float() for part in parts])
