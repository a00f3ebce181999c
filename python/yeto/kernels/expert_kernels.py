# SPDX-License-Identifier: Apache-2.0
"""Triton kernels that multiply each row with its expert's matrix, without a host sync.

A slot is one of a token's chosen experts. `order` (int64) lists the slots sorted by expert, and
expert e has `order[bounds[e] : bounds[e + 1]]`. The rows themselves stay in the order of the
tokens. An input is contiguous, with a row for each slot, or a row for each token that its slots
share. Matrices may have any strides, and are cast to the rows' type. Sums are in float32.
"""

import torch
import triton
import triton.language as tl

# Three stages of such tiles fit the 99 KiB of shared memory that the smallest GPUs have.
_TILE_ROWS = 64
_TILE_COLUMNS = 128
_TILE_DEPTH_BYTES = 128
_TILE_MIN = 16  # Of tl.dot.


def multiply(
    out: torch.Tensor,
    x: torch.Tensor,
    matrices: torch.Tensor,
    order: torch.Tensor,
    bounds: torch.Tensor,
    low_rank: tuple[torch.Tensor, torch.Tensor] | None = None,
    scale: float = 1.0,
) -> None:
    """Sets `out[slot] = scale * (x[slot] @ matrices[e] + narrow[slot] @ factors[e])` for the slots
    of these experts. `matrices` is [experts, in, out], and `low_rank` is `narrow` [slots, r] and
    `factors` [experts, r, out]."""
    experts, depth, width = matrices.shape
    narrow, factors = low_rank or (None, None)
    columns = _tile(width, _TILE_COLUMNS)
    # Only the device knows how many tiles there are. Each expert has at most one partial tile.
    row_tiles = len(order) // _TILE_ROWS + experts
    _expert_product[(row_tiles * triton.cdiv(width, columns),)](
        out, x, matrices, narrow, factors, order, bounds,
        experts, len(order) // len(x), depth, width, scale,
        *matrices.stride(),
        *((0, 0, 0) if factors is None else factors.stride()),
        rank=0 if factors is None else factors.shape[1],
        experts_padded=triton.next_power_of_2(experts),
        tile_rows=_TILE_ROWS,
        tile_columns=columns,
        tile_depth=_tile(depth, _TILE_DEPTH_BYTES // max(x.itemsize, matrices.itemsize)),
        tile_rank=_TILE_MIN,
    )  # fmt: skip


def matrix_gradient(
    matrices: torch.Tensor,
    x: torch.Tensor,
    grad: torch.Tensor,
    order: torch.Tensor,
    bounds: torch.Tensor,
) -> torch.Tensor:
    """`x.T @ grad` over each expert's slots, with the type and layout of `matrices`."""
    out = torch.empty_like(matrices)
    experts, height, width = out.shape
    rows = _tile(height, _TILE_ROWS)
    columns = _tile(width, _TILE_COLUMNS)
    _expert_gradient[(triton.cdiv(width, columns), triton.cdiv(height, rows), experts)](
        out, x, grad, order, bounds,
        len(order) // len(x), len(order) // len(grad), height, width,
        *out.stride(),
        tile_rows=rows,
        tile_columns=columns,
        tile_depth=_TILE_DEPTH_BYTES // x.itemsize,
    )  # fmt: skip
    return out


def _tile(size: int, limit: int) -> int:
    return min(max(triton.next_power_of_2(size), _TILE_MIN), limit)


@triton.jit
def _add_product(
    total, rows, has_row, columns, has_column, depth, stride_depth, tile_depth: tl.constexpr
):
    """`rows` and `columns` point to the first value of each."""
    for begin in range(0, depth, tile_depth):
        inner = begin + tl.arange(0, tile_depth)
        inside = inner < depth
        left = tl.load(rows[:, None] + inner[None, :], has_row[:, None] & inside[None, :], 0.0)
        right = tl.load(
            columns[None, :] + inner[:, None] * stride_depth,
            inside[:, None] & has_column[None, :],
            0.0,
        )
        total = tl.dot(left, right.to(left.dtype), total, input_precision="ieee")
    return total


@triton.jit(do_not_specialize=["factors", "bounds", "experts"])
def _expert_product(
    out, x, matrices, narrow, factors, order, bounds,
    experts, slots_per_row, depth, width, scale,
    stride_expert, stride_depth, stride_column,
    factor_stride_expert, factor_stride_rank, factor_stride_column,
    rank: tl.constexpr, experts_padded: tl.constexpr, tile_rows: tl.constexpr,
    tile_columns: tl.constexpr, tile_depth: tl.constexpr, tile_rank: tl.constexpr,
):  # fmt: skip
    column_tiles = tl.cdiv(width, tile_columns)
    row_tile = tl.program_id(0) // column_tiles
    each = tl.arange(0, experts_padded)
    sizes = tl.load(bounds + each + 1, each < experts, 0) - tl.load(
        bounds + each, each < experts, 0
    )
    tiles = tl.cdiv(sizes, tile_rows)
    is_earlier = tl.cumsum(tiles, 0) <= row_tile
    expert = tl.sum(is_earlier.to(tl.int64), 0)
    if expert >= experts:
        return
    own_tile = row_tile - tl.sum(tl.where(is_earlier, tiles, 0), 0)
    places = tl.load(bounds + expert) + own_tile * tile_rows + tl.arange(0, tile_rows)
    has_row = places < tl.load(bounds + expert + 1)
    slots = tl.load(order + places, has_row, 0)
    columns = tl.program_id(0) % column_tiles * tile_columns + tl.arange(0, tile_columns)
    has_column = columns < width

    total = _add_product(
        tl.zeros((tile_rows, tile_columns), tl.float32),
        x + slots // slots_per_row * depth, has_row,
        matrices + expert * stride_expert + columns * stride_column, has_column,
        depth, stride_depth, tile_depth,
    )  # fmt: skip
    if rank > 0:
        total = _add_product(
            total,
            narrow + slots * rank, has_row,
            factors + expert * factor_stride_expert + columns * factor_stride_column, has_column,
            rank, factor_stride_rank, tile_rank,
        )  # fmt: skip
    targets = out + slots[:, None] * width + columns[None, :]
    tl.store(targets, total * scale, has_row[:, None] & has_column[None, :])


@triton.jit
def _expert_gradient(
    out, x, grad, order, bounds,
    slots_per_x: tl.constexpr, slots_per_grad: tl.constexpr, height, width,
    stride_expert, stride_row, stride_column,
    tile_rows: tl.constexpr, tile_columns: tl.constexpr, tile_depth: tl.constexpr,
):  # fmt: skip
    columns = (tl.program_id(0) * tile_columns + tl.arange(0, tile_columns))[None, :]
    rows = (tl.program_id(1) * tile_rows + tl.arange(0, tile_rows))[:, None]
    expert = tl.program_id(2).to(tl.int64)
    end = tl.load(bounds + expert + 1)
    total = tl.zeros((tile_rows, tile_columns), tl.float32)
    for begin in range(tl.load(bounds + expert), end, tile_depth):
        places = begin + tl.arange(0, tile_depth)
        inside = places < end
        slots = tl.load(order + places, inside, 0)
        inputs = x + slots[None, :] // slots_per_x * height + rows
        grads = grad + slots[:, None] // slots_per_grad * width + columns
        left = tl.load(inputs, (rows < height) & inside[None, :], 0.0)
        right = tl.load(grads, inside[:, None] & (columns < width), 0.0)
        total = tl.dot(left, right, total, input_precision="ieee")
    targets = out + expert * stride_expert + rows * stride_row + columns * stride_column
    tl.store(targets, total, (rows < height) & (columns < width))
