# SPDX-License-Identifier: Apache-2.0
"""Liger's cross-entropy kernel for a chunk of logits. Liger's own function around the kernel waits
for the GPU three times a call, so this launches it directly."""

import math
from dataclasses import dataclass

import torch
from torch.nn import functional

from yeto.kernels.operation import Operation, Sample
from yeto.kernels.rows import Ends
from yeto.learner.fast_paths import FastPath, claim

_BLOCK_MAX = 1 << 15
_WARPS = 32
_TARGETS = 26
_LOGIT_MAX = 8.0

claim(FastPath.LIGER, __name__)


@dataclass(frozen=True)
class CrossEntropy(Operation):
    """Logits [targets, vocabulary] in, float32 losses [targets] out. Target k has the label k."""

    name = "cross-entropy"
    time = 0

    softcap: float | None
    scale: float  # Of the logits.

    @classmethod
    def of(
        cls, vocabulary: int, dtype: torch.dtype, softcap: float | None, scale: float
    ) -> "CrossEntropy":
        logits = Sample("the logits", (_TARGETS, vocabulary), dtype, 0, -_LOGIT_MAX, _LOGIT_MAX)
        return cls(dtype, [logits], softcap, scale)

    def inputs(self, ends: Ends, device: torch.device) -> list[torch.Tensor]:
        """One token is about as likely as all others together. Otherwise the gradient of a large
        vocabulary would show nothing but the label."""
        (logits,) = super().inputs(ends, device)
        logits[:, -1] = _LOGIT_MAX + math.log(logits.shape[1] / (2 * _LOGIT_MAX))
        return [logits]

    def reference(self, ends: Ends, *tensors: torch.Tensor) -> torch.Tensor:
        logits = tensors[0].float()
        if self.softcap is not None:
            logits = torch.tanh(logits / self.softcap) * self.softcap
        return functional.cross_entropy(logits, _labels(logits), reduction="none")


def obstacle(operation: CrossEntropy, _device: torch.device) -> str | None:
    if operation.dtype == torch.float16:
        return "it cannot scale gradients before it rounds them to float16"
    return "it cannot scale logits" if operation.scale != 1 else None


def with_liger(operation: CrossEntropy, _ends: Ends, logits: torch.Tensor) -> torch.Tensor:
    """`cross_entropy_` with gradients for autograd."""
    gradient = logits.detach().clone()
    losses = cross_entropy_(gradient, _labels(logits), operation.softcap)
    products = (logits * gradient).sum(dim=1, dtype=torch.float32)
    return losses + (products - products.detach())


def _labels(logits: torch.Tensor) -> torch.Tensor:
    return torch.arange(len(logits), device=logits.device) % logits.shape[1]


def cross_entropy_(
    logits: torch.Tensor, labels: torch.Tensor, softcap: float | None
) -> torch.Tensor:
    """float32 [targets]: -log p(label). The contiguous `logits` [targets, vocabulary] become the
    gradient of the sum. The kernel computes in float32 whatever their type is."""
    from liger_kernel.ops.cross_entropy import liger_cross_entropy_kernel
    from triton import next_power_of_2

    targets, vocabulary = logits.shape
    losses = logits.new_empty(targets, dtype=torch.float32)
    liger_cross_entropy_kernel[(targets,)](
        X_ptr=logits,
        X_stride=logits.stride(0),
        Y_ptr=labels,
        Y_stride=labels.stride(0),
        loss_ptr=losses,
        loss_stride=1,
        n_cols=vocabulary,
        reduction="sum",
        softcap=softcap,
        HAS_SOFTCAPPING=softcap is not None,
        HAS_GRADIENTS=True,
        BLOCK_SIZE=min(_BLOCK_MAX, next_power_of_2(vocabulary)),
        num_warps=_WARPS,
        **_UNUSED_FEATURES,
    )
    return losses


_UNUSED_FEATURES = {
    **dict.fromkeys(["weight_ptr", "z_loss_ptr", "token_accuracy_ptr", "predicted_tokens_ptr"]),
    **dict.fromkeys(["token_accuracy_stride", "predicted_tokens_stride", "n_non_ignore"], 0),
    **dict.fromkeys(["sum_non_ignore_weight", "weight_sum"], 0.0),
    **dict.fromkeys(["lse_square_scale", "label_smoothing"], 0.0),
    **dict.fromkeys(["HAS_WEIGHT", "RETURN_Z_LOSS"], False),
    **dict.fromkeys(["RETURN_TOKEN_ACCURACY", "RETURN_PREDICTED_TOKENS"], False),
    "ignore_index": -100,
}
