# SPDX-License-Identifier: Apache-2.0
"""Selects the NumPy backend for runs that are not about PyTorch, which takes seconds to import."""

import os

from shared import warm_start
from shared.paths import ROOT, SHARED

FOLDERS = SHARED / "pythonpath"
NUMPY = ("--island-backend", "paced_numpy")
# Values for PYTHONPATH. With the second one, PyTorch cannot be imported.
WITH_NUMPY = f"{FOLDERS / 'backends'}{os.pathsep}{ROOT / 'examples' / 'numpy_backend'}"
NUMPY_ONLY = f"{WITH_NUMPY}{os.pathsep}{FOLDERS / 'without_torch'}"
# RL then trains and samples the NumPy policy, without any flag.
NUMPY_RL = f"{FOLDERS / 'numpy_rl'}{os.pathsep}{WITH_NUMPY}"
is_forked = False  # tests/conftest.py sets it for each test.


def numpy_only_path():
    """NUMPY_ONLY, with the fork server if this test uses it."""
    return f"{warm_start.python_path()}{os.pathsep}{NUMPY_ONLY}" if is_forked else NUMPY_ONLY
