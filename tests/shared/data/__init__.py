# SPDX-License-Identifier: Apache-2.0
"""Rows, templates and agent logs for tests of data preparation."""
