# SPDX-License-Identifier: Apache-2.0
"""Prints, for each kernel of flash-linear-attention, the tokens of its first launch, which tunes
it, and of its launch in an average step. The arguments are the learner's flags."""

import json
import sys

import gpu_trainer
import simulated_gpu
import triton


def main():
    simulated_gpu.install(80e9, ranks=1)
    from yeto.kernels.check import Comparison
    from yeto.kernels.operation import ENDS, Operation
    from yeto.learner.options import parse

    gpu_trainer.skip_value_checks()

    def launch_and_pass(operation, kernel, device):
        operation.results(kernel, ENDS, operation.inputs(ENDS, device))
        return Comparison("", 0, 1)

    Operation.compare = launch_and_pass
    launch, tokens = triton.JITFunction.run, {}

    def noting(kernel, *args, **kwargs):
        if kernel.fn.__module__.startswith("fla.") and "T" in kwargs:
            tokens.setdefault(kernel.__name__, []).append(kwargs["T"])
        return launch(kernel, *args, **kwargs)

    triton.JITFunction.run = noting
    options = parse(sys.argv[1:])
    trainer = gpu_trainer.load_supervised(options)
    gpu_trainer.train(trainer, options, *gpu_trainer.real_steps(trainer, options, 1))
    print(json.dumps({name: [sizes[0], sizes[-1]] for name, sizes in tokens.items()}))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main)
