# SPDX-License-Identifier: Apache-2.0
"""Trainers, engines, rewards and whole runs of RL."""
