# SPDX-License-Identifier: Apache-2.0
"""Metrics and progress, for the user and the controller."""
