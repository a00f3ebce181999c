# SPDX-License-Identifier: Apache-2.0
"""With this folder on PYTHONPATH, the packages that take seconds to import count as missing."""

import gc
import sys

gc.set_threshold(500_000)  # Collecting during imports would slow down every start.
sys.modules.update(dict.fromkeys(["torch", "transformers", "peft", "matplotlib"]))
