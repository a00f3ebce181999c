# SPDX-License-Identifier: Apache-2.0
"""The versions of a run: when they are evaluated and saved, and how they leave the island."""
