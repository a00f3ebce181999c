# SPDX-License-Identifier: Apache-2.0
"""The one exception of the Python side: a code, what, where, and what to do about it."""

import shlex
import sys
from pathlib import Path

from yeto import version

# The same table as the native side's; only the codes that Python raises itself.
EXIT_CODES = {
    "E_USAGE": 64,
    "E_FLAG_UNKNOWN": 64,
    "E_TYPE": 64,
    "E_RANGE": 64,
    "E_CONFLICT": 64,
    "E_NOT_IN_BUILD": 64,
    "E_CLOUD_RULE": 64,
    "E_CONFIG": 65,
    "E_DATA": 65,
    "E_MODEL": 65,
    "E_NOT_FOUND": 66,
    "E_NO_CAPACITY": 10,
    "E_QUOTA": 10,
    "E_SETUP": 11,
    "E_NODE_UNFIT": 11,
    "E_WORSE": 12,
    "E_UNREACHABLE": 69,
    "E_TIMEOUT": 69,
    "E_RATE_LIMITED": 69,
    "E_PROTOCOL": 69,
    "E_INTERNAL": 70,
    "E_CREDENTIALS": 77,
    "E_NON_FINITE": 80,
    "E_PREEMPTED": 81,
    "E_DAMAGED": 82,
    "E_FENCED": 9,
    "E_IO": 1,
    "E_CONFIRM": 64,
    "E_RUN_FAILED": 1,  # Only in Python.
}


class YetoError(Exception):
    """An error whose text a user can act on. `exit_code` is the process exit code it ends with."""

    def __init__(
        self, code: str, what: str, where: str = "", hint: str = "", exit_code: int | None = None
    ) -> None:
        super().__init__(what)
        self.code = code
        self.what = what
        self.where = where
        self.hint = hint
        self.exit_code = exit_code or EXIT_CODES[code]

    def __reduce__(self) -> tuple[type, tuple[object, ...]]:
        return YetoError, (self.code, self.what, self.where, self.hint, self.exit_code)

    def text(self) -> str:
        """`error[E_DATA]: what`, then `where` and `hint` lines; empty parts are left out."""
        lines = [f"error[{self.code}]: {self.what}"]
        if self.where:
            lines.append(f"  where: {self.where}")
        if self.hint:
            lines.append(f"  hint: {self.hint}")
        return "\n".join(lines) + "\n"


def install_hint(extra: str) -> str:
    """The command that adds extras to this installation, whether it came from a clone or a wheel.

    Yeto is not on PyPI. pip takes the extras of an installed package from its metadata, so the
    command names this Python; a source tree that is not installed is named by its path.
    """
    installed, clone = version(), Path(__file__).resolve().parents[2]
    wanted = f"yeto[{extra}]=={installed}" if installed else f"{clone}[{extra}]"
    return shlex.join([sys.executable, "-m", "pip", "install", wanted])


def first_line(error: Exception) -> str:
    """The first line of a library's error message, or the error's type if it has no message."""
    text = str(error).strip()
    return text.splitlines()[0] if text else type(error).__name__
