# SPDX-License-Identifier: Apache-2.0
"""What CUDA's kernels demand of types and shapes, where the CPU's or a skipped one would not."""

from itertools import pairwise

import torch
from shared.host_device import on_host
from torch._prims_common import is_non_overlapping_and_dense_or_false as is_dense

from simulated_gpu.counters import gpu
from yeto.self_test._costs import PRODUCTS

_HALF = torch.float16, torch.bfloat16


def _require(condition, message):
    if not condition:
        raise RuntimeError(message)


def check_attention_types(query, key, value):
    _require(query.dtype == key.dtype == value.dtype, "query, key and value must have one dtype")


def _check_flash_attention(arguments):
    query, key, value = arguments["query"], arguments["key"], arguments["value"]
    _require(gpu.kind.capability >= (8, 0), "FlashAttention needs an Ampere GPU or newer")
    _require(query.dtype in _HALF, "FlashAttention takes only fp16 and bf16")
    check_attention_types(query, key, value)
    _require(arguments.get("grad_out", query).dtype == query.dtype, "the gradient's dtype differs")
    _require(all(one.stride(-1) == 1 for one in (query, key, value)), "heads must be contiguous")
    width = query.shape[-1]
    _require(width <= 256 and width % 8 == 0, "a head's width must be a multiple of 8 up to 256")
    _require(key.shape == value.shape and key.shape[-1] == width, "heads must have one width")
    _require(query.shape[-2] % key.shape[-2] == 0, "the key heads must divide the query heads")
    _require(len(arguments["cum_seq_q"]) == len(arguments["cum_seq_k"]), "the row counts differ")
    for side, tokens in (("q", len(query)), ("k", len(key))):
        offsets = arguments[f"cum_seq_{side}"]
        _require(offsets.dtype == torch.int32, f"cum_seq_{side} must have dtype int32")
        _require(offsets.is_contiguous(), f"cum_seq_{side} must be contiguous")
        # The real kernel does not check these two. It reads out of bounds, or leaves rows out.
        ends = on_host(offsets).tolist()
        _require(ends[-1] <= tokens, f"cum_seq_{side} ends after the last token")
        fit = all(0 <= end - begin <= arguments[f"max_{side}"] for begin, end in pairwise(ends))
        _require(fit, f"cum_seq_{side} must ascend by at most max_{side}")


def _check_product(name, args, out_dtype):
    left, right = args[PRODUCTS[name] :][:2]
    _require(left.dtype == right.dtype, f"{name} got {left.dtype} and {right.dtype}")
    _require(left.is_floating_point() or left.is_complex(), f"CUDA has no {name} for integers")
    _require(args[0].dtype in (left.dtype, out_dtype), f"{name} cannot add {args[0].dtype}")
    if out_dtype not in (None, left.dtype):
        widens = left.dtype in _HALF and out_dtype == torch.float32 and name != "_grouped_mm"
        _require(widens, f"{name} cannot give {out_dtype} for {left.dtype}")
        has_kernel = left.dtype == torch.float16 or gpu.kind.capability >= (8, 0)
        _require(has_kernel, "float32 products of bf16 need an Ampere GPU or newer")


def _check_grouped_product(left, right, offsets=None, *_):
    """As in PyTorch's GroupedMMUtils.h."""
    _require(offsets is None or offsets.dtype == torch.int32, "offsets must have dtype int32")
    for matrix in (left, right):
        unit, stride = sorted(matrix.stride()[-2:])
        _require(unit == 1, "grouped_mm needs contiguous rows or columns")
        for count in (stride, matrix.storage_offset()):
            _require(count * matrix.itemsize % 16 == 0, "grouped_mm needs 16-byte alignment")


def check(name, args, arguments):
    """Raises RuntimeError. `arguments` has all of the operator's by name."""
    if name in PRODUCTS:
        _check_product(name, args, arguments.get("out_dtype"))
    if name == "_grouped_mm":
        _check_grouped_product(*args)
    elif name.startswith("_flash_attention"):
        _check_flash_attention(arguments)
    elif name in ("convolution", "native_layer_norm", "native_group_norm"):
        weights = (one for one in (arguments["weight"], arguments["bias"]) if one is not None)
        _require(all(one.dtype == args[0].dtype for one in weights), f"{name} got mixed dtypes")


def loop_length(name, args):
    """Where PyTorch has no kernel for `grouped_mm`, it waits for the offsets and multiplies group
    by group. Returns the number of those products, and 0 for any other call."""
    if name != "_grouped_mm" or args[0].dim() == args[1].dim() == 3:
        return 0
    has_kernel = gpu.kind.capability[0] in (9, 10) and args[0].dtype == torch.bfloat16
    return 0 if has_kernel else len(args[2])


def _layout(tensor):
    return [pair if pair[0] != 1 else 1 for pair in zip(tensor.shape, tensor.stride(), strict=True)]


def has_foreach_kernel(name, args):
    """Whether CUDA takes its fast path and not a loop, as in PyTorch's ForeachUtils.h."""
    lists = [one for one in args if type(one) is list and isinstance(one[0], torch.Tensor)]
    layouts = list(map(_layout, lists[0]))
    for tensors in lists:
        dtype = (tensors if name == "_foreach_copy_" else lists[0])[0].dtype
        for one in tensors:
            if one.is_cpu or one.dtype != dtype or not (one.is_contiguous() or is_dense(one)):
                return False
        if list(map(_layout, tensors)) != layouts:
            return False
    return True
