# SPDX-License-Identifier: Apache-2.0
"""Makes verl load the CPU platform beside this file."""

import os

os.environ.update(
    VERL_USE_EXTERNAL_MODULES="verl_cpu",
    VERL_PLATFORM="cpu",
    VERL_ENGINE_DEVICE="cuda",  # Only the key under which verl registers its engines.
    TORCHDYNAMO_DISABLE="1",
)
