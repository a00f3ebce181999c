# SPDX-License-Identifier: Apache-2.0
"""Fixtures and helpers of the Python tests. A test imports from here, never from another test."""
