# SPDX-License-Identifier: Apache-2.0
"""The settings of the sums task, which both trainers get."""

from pathlib import Path

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "rl"
PROMPTS = EXAMPLE / "sums.jsonl"
BATCH, SAMPLES, TOKENS, ROUNDS, RATE = 4, 8, 3, 12, 3e-4
