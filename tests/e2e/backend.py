# SPDX-License-Identifier: Apache-2.0
"""Selects the NumPy backend for runs that are not about PyTorch, which takes seconds to import."""

import os
from pathlib import Path

HERE = Path(__file__).resolve().parent
NUMPY = ("--island-backend", "paced_numpy")
# Values for PYTHONPATH. With the second one, PyTorch cannot be imported.
WITH_NUMPY = f"{HERE / 'backends'}{os.pathsep}{HERE.parents[1] / 'examples' / 'numpy_backend'}"
NUMPY_ONLY = f"{WITH_NUMPY}{os.pathsep}{HERE / 'without_torch'}"
# RL then trains and samples the NumPy policy, without any flag.
NUMPY_RL = f"{HERE / 'numpy_rl'}{os.pathsep}{WITH_NUMPY}"
