# SPDX-License-Identifier: Apache-2.0
"""Stands in for `python -m yeto.engines.hf_server`, which it runs. For every sampled token it
appends a byte to a file in the folder of its first argument, named after its process id."""

import os
import runpy
import sys
from pathlib import Path

from yeto.engines.hf_decoder import Request


def main():
    folder, _, module, *sys.argv[1:] = sys.argv[1:]
    draw = Request.draw
    with Path(folder, str(os.getpid())).open("ab", buffering=0) as tally:

        def counted_draw(request):
            tally.write(b".")
            return draw(request)

        Request.draw = counted_draw
        runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
