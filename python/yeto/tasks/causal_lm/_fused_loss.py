# SPDX-License-Identifier: Apache-2.0
"""Liger's cross-entropy kernel for a chunk of logits. Liger's own function around the kernel waits
for the GPU three times a call, so this launches it directly."""

import torch

_BLOCK_MAX = 1 << 15
_WARPS = 32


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
