# SPDX-License-Identifier: Apache-2.0
"""The values of --exchange, as in C++."""

from enum import StrEnum


class ExchangeMode(StrEnum):
    WEIGHTS = "weights"  # Each island has an optimizer, and the syncer merges their weights.
    GRADIENTS = "gradients"  # The syncer has the only optimizer.
    NONE = "none"  # The only island has the optimizer, and the syncer keeps copies of its state.
