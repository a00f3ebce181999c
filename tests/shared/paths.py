# SPDX-License-Identifier: Apache-2.0
"""Folders of the source tree."""

from pathlib import Path

SHARED = Path(__file__).resolve().parent
TESTS = SHARED.parent  # A child process that imports `shared` needs this on its PYTHONPATH.
ROOT = TESTS.parent
PYTHON_SOURCES = ROOT / "python"
