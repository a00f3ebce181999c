# SPDX-License-Identifier: Apache-2.0
"""Replaces the modules in which an RL run computes with PyTorch, whose import takes seconds in
every process. The loop, the engine's server, cuts, releases and delivery stay the product's."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

REPLACED = {
    "yeto.rl.trainers.native": "numpy_trainer",
    "yeto.engines.hf_model": "numpy_engine",
    "yeto.engines.hf_decoder": "numpy_engine",
    "yeto.tasks.causal_lm.check": "numpy_check",
}
FORBIDDEN = ("torch", "transformers", "peft")  # Launch finds them, but nobody can import them.


class Importer:
    def find_spec(self, name, path, target=None):
        return ModuleSpec(name, self) if name in (*REPLACED, *FORBIDDEN) else None

    def create_module(self, spec):
        if spec.name in FORBIDDEN:
            raise ImportError(f"a run with the NumPy policy must not import {spec.name}")

    def exec_module(self, module):
        sys.modules[module.__name__] = import_module(REPLACED[module.__name__])


def install():
    sys.meta_path.insert(0, Importer())
    sys.modules["matplotlib"] = None
