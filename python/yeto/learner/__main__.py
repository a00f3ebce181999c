# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.learner`."""

import gc
import sys

from yeto.learner.cli import main

if __name__ == "__main__":
    code = main()
    gc.freeze()  # else the interpreter collects what the exit frees anyway
    sys.exit(code)
