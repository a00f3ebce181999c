# SPDX-License-Identifier: Apache-2.0
"""The layout that yeto's learners make of a model's tensors, as protocol.md says it."""

from __future__ import annotations

from shared.stranger import values
from shared.stranger.values import Layout, Tensor

Slice = tuple[int, int, int]  # tensor, first, count


def is_embedding_like(name: str) -> bool:
    parts = name.split(".")
    return any("embed" in part or part in ("wte", "wpe", "lm_head") for part in parts) or (
        parts[-2:] == ["shared", "weight"]
    )


def layer_number(name: str) -> int | None:
    numbers = [int(p) for p in name.split(".") if p.isascii() and p.isdigit() and int(p) < 1 << 64]
    return numbers[0] if numbers else None


def pack(tensors: list[Tensor], bins: list[list[Slice]], slices: list[Slice]) -> None:
    def size(b: int) -> int:
        return sum(count for _, _, count in bins[b])

    for one in sorted(slices, key=lambda s: (-s[2], tensors[s[0]].name.encode(), s[1])):
        bins[min(range(len(bins)), key=lambda b: (size(b), b))].append(one)


def deal(
    tensors: list[Tensor], slices: list[Slice], pattern: str, count: int, limit: int | None
) -> list[list[Slice]]:
    if not slices:
        return []
    if pattern == "binpack":
        bins: list[list[Slice]] = [[] for _ in range(min(count, len(slices)))]
        pack(tensors, bins, slices)
        return bins
    layers: dict[int, list[Slice]] = {}
    rest: list[Slice] = []
    for one in slices:
        number = layer_number(tensors[one[0]].name)
        (rest if number is None else layers.setdefault(number, [])).append(one)
    if limit is None:
        count = min(count, len(layers) + len(rest))
    bins = [[] for _ in range(count)]
    for turn, number in enumerate(sorted(layers)):
        target = bins[turn % count]
        for one in layers[number]:
            fits = limit is None or sum(c for _, _, c in target) + one[2] <= limit
            (target if fits else rest).append(one)
    pack(tensors, bins, rest)
    return bins


def cut(
    tensors: list[Tensor], chosen: list[int], pattern: str, count: int, limit: int
) -> list[list[Slice]]:
    mean = -(-sum(tensors[t].values for t in chosen) // count)
    most = limit - mean if limit > mean else 1
    slices: list[Slice] = []
    for t in chosen:
        parts, first = -(-tensors[t].values // most), 0
        for i in range(parts):
            size = tensors[t].values // parts + (i < tensors[t].values % parts)
            slices.append((t, first, size))
            first += size
    return deal(tensors, slices, pattern, count, limit)


def pieces(slices: list[Slice]) -> list[Slice]:
    out: list[Slice] = []
    for tensor, first, count in sorted(slices):
        if out and out[-1][0] == tensor and out[-1][1] + out[-1][2] == first:
            out[-1] = (tensor, out[-1][1], out[-1][2] + count)
        else:
            out.append((tensor, first, count))
    return out


def make(shapes: list[tuple[str, tuple[int, ...]]], fragments: int, pattern: str) -> Layout:
    tensors = [
        Tensor(name, shape, values.AVG if is_embedding_like(name) else values.RDA)
        for name, shape in shapes
    ]
    alone = [t for t, tensor in enumerate(tensors) if tensor.mode == values.AVG]
    shared = [t for t, tensor in enumerate(tensors) if tensor.mode == values.RDA]
    whole = [(t, 0, tensors[t].values) for t in shared]
    groups = deal(tensors, whole, pattern, max(1, fragments - len(alone)), None)
    groups += [[(t, 0, tensors[t].values)] for t in alone]
    total, number = sum(t.values for t in tensors), len(groups)
    limit = 2 * total // number
    if max(sum(c for _, _, c in group) for group in groups) > limit:
        in_alone, in_shared = (sum(tensors[t].values for t in kind) for kind in (alone, shared))
        a, s = int(in_alone > 0), int(in_shared > 0)
        while a + s < number:
            if a == 0 or (s > 0 and in_shared // s >= in_alone // a):
                s += 1
            else:
                a += 1
        groups = cut(tensors, shared, pattern, s, limit) if s else []
        groups += cut(tensors, alone, "binpack", a, limit) if a else []
    return Layout(tensors, [pieces(group) for group in groups if group])
