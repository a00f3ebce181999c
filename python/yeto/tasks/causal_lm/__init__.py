# SPDX-License-Identifier: Apache-2.0
"""Supervised fine-tuning of a causal language model."""
