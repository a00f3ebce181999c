# SPDX-License-Identifier: Apache-2.0
"""The dashboard: a read-only page of a run, served live or written as one file. See README.md."""
