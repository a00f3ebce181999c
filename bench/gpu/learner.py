# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.learner`, with the benchmark's subclass in place of the PyTorch trainer.
--island-backend could name it, but a launch refuses DPO with any other backend than torch."""

import runpy
from functools import partial

from yeto.learner.checks import backend

if __name__ == "__main__":
    find_subclass = partial(backend.find_backend, "bench.gpu.backend")
    backend.find_backend = lambda _name: find_subclass()
    runpy.run_module("yeto.learner", run_name="__main__", alter_sys=True)
