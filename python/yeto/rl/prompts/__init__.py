# SPDX-License-Identifier: Apache-2.0
"""Prompts: their rows, chat template and images, and how they are drawn."""
