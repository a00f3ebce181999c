# SPDX-License-Identifier: Apache-2.0
"""Divides a step's examples into a rival's micro-batches, as well as a user could."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from bench.gpu.arm import Example


def packed(examples: Sequence[Example], count: int) -> list[list[Example]]:
    """`count` micro-batches with nearly equal numbers of tokens."""
    batches: list[list[Example]] = [[] for _ in range(count)]
    for example in sorted(examples, key=lambda one: -one.tokens):
        min(batches, key=lambda batch: sum(one.tokens for one in batch)).append(example)
    return batches


def padded(examples: Sequence[Example], count: int) -> list[list[Example]]:
    """`count` micro-batches of neighbours in length. They minimize the sum of the squared padded
    sizes, which keeps both the padding and the largest micro-batch small."""
    ordered = sorted(examples, key=lambda one: -one.tokens)

    @cache
    def best(start: int, left: int) -> tuple[int, tuple[int, ...]]:
        """The cost of `ordered[start:]` in `left` micro-batches, and where those end."""
        ends = [len(ordered)] if left == 1 else range(start + 1, len(ordered) - left + 2)
        choices = []
        for end in ends:
            cost, later = best(end, left - 1) if left > 1 else (0, ())
            choices.append((cost + (ordered[start].tokens * (end - start)) ** 2, (end, *later)))
        return min(choices)

    ends = best(0, count)[1]
    return [ordered[start:end] for start, end in zip((0, *ends), ends, strict=False)]


def small(examples: Sequence[Example], count: int, variant: int) -> list[list[Example]]:
    """`count` small micro-batches, which make a trainer compile its kernels. Their shapes differ
    from each other and between variants, as those of real steps do."""
    batches = []
    for index in range(count):
        tokens = (67 + 13 * (index % 4) + 45 * variant) // len(examples[0].sequences)
        batches.append([_shortened(one, tokens + 5 * k) for k, one in enumerate(examples)])
    return [batch[: 2 + variant] for batch in batches]


def prompt_tokens(example: Example) -> int:
    return next(index for index, label in enumerate(example.labels[0]) if label != -100)


def _shortened(example: Example, tokens: int) -> Example:
    start = max(0, prompt_tokens(example) - tokens // 4)
    part = slice(start, start + tokens)
    return Example([ids[part] for ids in example.sequences], [ids[part] for ids in example.labels])
