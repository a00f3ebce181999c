# SPDX-License-Identifier: Apache-2.0
"""Prints the median seconds of a fused AdamW step: torch_adamw.py TENSORS VALUES_EACH THREADS"""

import statistics
import sys
import timeit

import torch


def main() -> None:
    count, values, threads = map(int, sys.argv[1:])
    torch.set_num_threads(threads)
    tensors = [torch.rand(values) for _ in range(count)]
    for tensor in tensors:
        tensor.grad = torch.rand(values)
    optimizer = torch.optim.AdamW(tensors, fused=True)
    print(statistics.median(timeit.repeat(optimizer.step, number=1, repeat=11)[2:]))


if __name__ == "__main__":
    main()
