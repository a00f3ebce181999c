# SPDX-License-Identifier: Apache-2.0
"""With this folder on PYTHONPATH, every process of an RL run computes with NumPy."""

import numpy_rl

numpy_rl.install()
