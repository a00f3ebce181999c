# SPDX-License-Identifier: Apache-2.0
"""The reward of the arithmetic task, and the environment of its variant with a tool."""


def correct(completions, answer, **_):
    """Only the final number counts. TRL's GRPOTrainer takes this function too."""
    results = [messages[-1]["content"].rpartition("=")[2] for messages in completions]
    return [float(result == right) for result, right in zip(results, answer, strict=True)]


class Calculator:
    def reset(self, **_):
        """An episode has no state."""

    def add(self, a: int, b: int) -> int:
        """Adds two numbers."""
        return a + b
