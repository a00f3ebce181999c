# SPDX-License-Identifier: Apache-2.0
"""The rollout worker, which turns prompts into scored episodes."""
