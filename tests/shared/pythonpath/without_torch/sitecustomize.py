# SPDX-License-Identifier: Apache-2.0
"""With this folder on PYTHONPATH, the packages that take seconds to import count as missing."""

import sys

sys.modules.update(dict.fromkeys(["torch", "transformers", "peft", "matplotlib"]))
