# SPDX-License-Identifier: Apache-2.0
"""The cases use the fixtures of tests/shared."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))
