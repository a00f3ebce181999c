# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.preflight CARDS`: can this PyTorch train on so many cards of this machine?

A node asks before it fetches any weights. Exit 11 says that the machine is unfit, and another is
tried. nvidia-smi cannot tell: which driver is needed depends on the build of PyTorch.
"""

import sys

import torch

UNFIT = 11


def trouble(cards: int) -> str | None:
    """What keeps one of the first `cards` from multiplying in bf16."""
    for index in range(cards):
        try:
            ones = torch.ones(64, 64, dtype=torch.bfloat16, device=f"cuda:{index}")
            if not bool((ones @ ones == 64).all()):
                return f"card {index} multiplies wrongly"
        except (RuntimeError, AssertionError) as error:  # the second: a build without CUDA
            return f"card {index}: {error}"
    return None


if __name__ == "__main__":
    found = trouble(int(sys.argv[1]))
    print(f"PyTorch {torch.__version__} for CUDA {torch.version.cuda}: {found or 'fit'}")
    sys.exit(UNFIT if found else 0)
