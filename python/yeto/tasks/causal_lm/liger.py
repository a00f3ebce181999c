# SPDX-License-Identifier: Apache-2.0
"""`--kernel-backend liger`: Liger's Triton kernels for norms, rotary embedding and gated layers
(Hsu and others, 2024). The loss stays ours, which makes logits for targets only."""

import torch

from yeto.backends.torch.model import TrainableModel
from yeto.errors import YetoError, install_hint
from yeto.tasks.causal_lm.loss import Batch, TargetLoss

_WAY_OUT = "use --kernel-backend native"
# Relative, of loss and gradient. The gradient has been rounded in every layer.
_EXACT, _HALF = (1e-5, 1e-4), (1e-2, 1e-1)


def switch(adapted: TrainableModel, loss: TargetLoss, probe: Batch) -> None:
    """Gives the model Liger's kernels, and compares loss and gradients on `probe` with those of
    before. Raises YetoError: E_CONFLICT without CUDA, E_SETUP without the package, E_MODEL where
    Liger does not know the model or computes something else; its changes cannot be taken back."""
    _check_device(adapted.device)
    before = _loss_and_gradient(adapted, loss, probe)
    _patch(adapted)
    after = _loss_and_gradient(adapted, loss, probe)
    limits = _EXACT if adapted.dtype == torch.float32 else _HALF
    for name, old, new, limit in zip(("loss", "gradient"), before, after, limits, strict=True):
        apart = float((new - old).norm() / old.norm())
        if not apart <= limit:
            raise YetoError(
                "E_MODEL",
                f"with Liger's kernels the {name} differs by {apart:.2g}; {limit:g} is allowed",
                adapted.base.config.model_type,
                _WAY_OUT,
            )


def _check_device(device: torch.device) -> None:
    if device.type != "cuda":
        what = "--kernel-backend liger needs a CUDA device"
        raise YetoError("E_CONFLICT", what, f"device {device.type}", _WAY_OUT)


def _patch(adapted: TrainableModel) -> None:
    try:
        from liger_kernel.transformers import monkey_patch
    except ImportError as error:
        what = "--kernel-backend liger needs the package liger-kernel"
        raise YetoError("E_SETUP", what, str(error), install_hint("a100-liger")) from error
    kind = adapted.base.config.model_type
    if kind not in monkey_patch.MODEL_TYPE_TO_APPLY_LIGER_FN:
        raise YetoError("E_MODEL", "Liger has no kernels for this model type", kind, _WAY_OUT)
    # The entry that Transformers' Trainer uses too.
    monkey_patch._apply_liger_kernel_to_instance(
        adapted.base, cross_entropy=False, fused_linear_cross_entropy=False
    )


def _loss_and_gradient(
    adapted: TrainableModel, loss: TargetLoss, probe: Batch
) -> tuple[torch.Tensor, torch.Tensor]:
    """A scalar, and the gradient to all that is trained as one vector; without dropout."""
    adapted.model.eval()
    try:
        total = loss(probe)
        parts = torch.autograd.grad(total, adapted.tensors, materialize_grads=True)
    finally:
        adapted.model.train()
    return total.detach(), torch.cat([part.flatten() for part in parts])
