# SPDX-License-Identifier: Apache-2.0
"""RL algorithms: their settings, advantages and losses. Only loss.py imports PyTorch."""

from yeto.rl.algorithms.spec import AlgorithmSpec, check_loss_function, load_spec

__all__ = ["AlgorithmSpec", "check_loss_function", "load_spec"]
