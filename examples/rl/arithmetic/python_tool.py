# SPDX-License-Identifier: Apache-2.0
"""An environment whose one tool runs the model's programs in the sandbox."""

from yeto.rl.rewards.sandbox import run_python


class Python:
    def reset(self, **_):
        """An episode has no state."""

    def python(self, code: str) -> str:
        """Runs a Python program, and returns what it prints."""
        result = run_python(code, seconds=2)
        return result.stdout.strip() if result.passed else "error"
