# SPDX-License-Identifier: Apache-2.0
"""Reinforcement learning. README.md in this folder describes the parts."""
