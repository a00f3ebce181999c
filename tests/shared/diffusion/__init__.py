# SPDX-License-Identifier: Apache-2.0
"""Tiny diffusion pipelines, their data and their runs."""
