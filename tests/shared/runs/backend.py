# SPDX-License-Identifier: Apache-2.0
"""Selects the NumPy backend for runs that are not about PyTorch, which takes seconds to import."""

import os

from shared.paths import ROOT, SHARED

FOLDERS = SHARED / "pythonpath"
NUMPY = ("--island-backend", "paced_numpy")
# Values for PYTHONPATH. With the second one, PyTorch cannot be imported.
WITH_NUMPY = f"{FOLDERS / 'backends'}{os.pathsep}{ROOT / 'examples' / 'numpy_backend'}"
NUMPY_ONLY = f"{WITH_NUMPY}{os.pathsep}{FOLDERS / 'without_torch'}"
# RL then trains and samples the NumPy policy, without any flag.
NUMPY_RL = f"{FOLDERS / 'numpy_rl'}{os.pathsep}{WITH_NUMPY}"
