# SPDX-License-Identifier: Apache-2.0
"""Keeps keys out of captured code, which is stored with the run and in its --control-store."""

import os
import re
from collections.abc import Sequence

from yeto.errors import YetoError

_LENGTH_MIN = 8  # Shorter values occur in any text.
_NAME = re.compile(
    r"(^|[_-])(api[_-]?key|(secret|access|private)_key|(hf|api|access|auth|session)_token"
    r"|client_secret|password|authorization)$",
    re.IGNORECASE,
)
_ENVIRONMENT_NAME = re.compile(r"(^|_)(KEY|TOKEN|SECRET|PASSWORD)$")
_SHAPE = re.compile(
    r"\b(hf_|ghp_|AKIA|ASIA|sk-)[A-Za-z0-9]{16}|\bsk-(proj|ant|or|svcacct)-[\w-]{16}"
    r"|PRIVATE KEY-----(\s|\\n)+[A-Za-z0-9+/]{20}|://[\w.-]+:[\w.%!-]{8,}@"
)


class Secrets:
    """Knows a secret by its variable's name, its shape, or its being in the environment."""

    def __init__(self, variables: Sequence[str]) -> None:
        self._environment = {
            name: value
            for name, value in os.environ.items()
            if name in variables or _ENVIRONMENT_NAME.search(name)
            if len(value) >= _LENGTH_MIN
        }

    def refuse(self, value: object) -> None:
        """Raises YetoError, which does not show the secret. It does not search containers."""
        if isinstance(value, bytes | bytearray):
            value = value.decode(errors="ignore")
        if isinstance(value, str):
            for name, secret in self._environment.items():
                if secret in value:
                    raise _error(f"it holds the value of ${name}", name)
            if _SHAPE.search(value):
                raise _error("it holds what looks like a key or a password")
        elif isinstance(value, dict):
            for name, text in value.items():
                if isinstance(name, str) and isinstance(text, str) and _NAME.search(name):
                    self.refuse(text)
                    if len(text) >= _LENGTH_MIN:
                        raise _error(f"`{name}` has the name of a secret")


def _error(what: str, variable: str = "NAME") -> YetoError:
    hint = f'read os.environ["{variable}"] inside the function, and pass reward_env="{variable}"'
    return YetoError("E_TYPE", what, hint=hint)
