# SPDX-License-Identifier: Apache-2.0
"""Serves results with the real programs, for tests/serving and bench/serving."""
