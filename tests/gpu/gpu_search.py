# SPDX-License-Identifier: Apache-2.0
"""For trying many settings of a step on one loaded model."""

import json
import os
import sys

import simulated_gpu
import torch


def balanced(examples, count, tokens):
    """`count` passes with nearly equal sums of `tokens(example)`, the largest first."""

    def total(part):
        return sum(map(tokens, part))

    passes = [[] for _ in range(count)]
    for example in sorted(examples, key=tokens, reverse=True):
        min(passes, key=total).append(example)
    return sorted(passes, key=total, reverse=True)


def attempt(function, *arguments):
    """Calls `function` in a forked process, so that it leaves nothing behind. Returns its result,
    which must be JSON, or None if the GPU runs out of memory."""
    reader, writer = os.pipe()

    def answer():
        try:
            result = function(*arguments)
        except Exception as error:
            if not any(isinstance(one, torch.OutOfMemoryError) for one in (error, error.__cause__)):
                raise
            result = None
        with open(writer, "w") as pipe:
            json.dump(result, pipe)

    sys.stdout.flush()
    if (child := os.fork()) == 0:
        simulated_gpu.run_and_exit(answer)
    os.close(writer)
    with open(reader) as pipe:
        text = pipe.read()
    assert os.waitpid(child, 0)[1] == 0, "the attempt has failed"
    return json.loads(text)
