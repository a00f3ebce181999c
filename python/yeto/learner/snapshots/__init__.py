# SPDX-License-Identifier: Apache-2.0
"""Snapshots, from which an island resumes."""
