# SPDX-License-Identifier: Apache-2.0
"""Preference tuning of a causal language model: DPO on pairs, and KTO on labelled answers."""

MODES = ("dpo", "kto")  # The first takes only pairs, and the second also single answers.
