# SPDX-License-Identifier: Apache-2.0
"""With this folder on PYTHONPATH, every process of an RL run computes with NumPy."""

import gc

import numpy_rl

gc.set_threshold(500_000)  # Collecting during imports would slow down every start.
numpy_rl.install()
