# SPDX-License-Identifier: Apache-2.0
"""Three features of FSDP that PyTorch has only from 2.13 on. Private names are used only where the
method is missing, in releases that no longer change. Remove this file with their support."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch

# The type as which FSDP shards raw bytes. Before 2.13 it takes only floats. A 16-bit float
# will not do: CUDA copies it through float32, which turns all NaNs into one.
BYTES_DTYPE = torch.uint8 if torch.__version__ >= "2.13" else torch.float32


def reduce_unused_parameters(root: Any) -> None:
    """A parameter that a rank has not used gets a zero gradient there, as an expert without tokens
    needs. Otherwise the ranks would reduce different tensors."""
    if hasattr(root, "set_reduce_scatter_unused_params"):
        root.set_reduce_scatter_unused_params(True)
        return
    for state in _states(root):
        if group := state._fsdp_param_group:
            group.post_backward = partial(_with_zero_gradients, group, group.post_backward)


def reset_after_error(root: Any) -> None:
    """Makes the model ready for another pass after an exception in one."""
    if hasattr(root, "reset_iter_state"):
        root.reset_iter_state()
        return
    for state in _states(root):
        state._training_state = idle = type(state._training_state).IDLE
        state._state_ctx.iter_forward_root = None
        state._state_ctx.post_backward_final_callback_queued = False
        if group := state._fsdp_param_group:
            group._training_state = idle
            group.finalize_backward()  # It waits for a prefetch.
            group.reshard()


def _states(root: Any) -> Iterator[Any]:
    return (one._get_fsdp_state() for one in root.modules() if hasattr(one, "_get_fsdp_state"))


def _with_zero_gradients(group: Any, post_backward: Any, *unused: Any) -> None:
    for parameter in group.fsdp_params:
        whole = getattr(parameter, "_unsharded_param", None)
        if whole is not None and whole.requires_grad and whole.grad is None:
            whole.grad = torch.zeros_like(whole)
    post_backward()
