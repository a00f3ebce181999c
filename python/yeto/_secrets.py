# SPDX-License-Identifier: Apache-2.0
"""Keeps keys out of the user's code, which is stored with the run and in its --control-store."""

import ast
import os
import re
from collections.abc import Iterator, Sequence

from yeto.errors import YetoError

_LENGTH_MIN = 8  # Shorter values occur in any text.
_NAME = re.compile(
    r"(^|[_-])(api[_-]?key|(secret|access|private)_key|(hf|api|access|auth|session)_token"
    r"|client_secret|password|authorization)$",
    re.IGNORECASE,
)
_ENVIRONMENT_NAME = re.compile(r"(^|_)(KEY|TOKEN|SECRET|PASSWORD)$")
# These names also have harmless uses, so their value must look random too.
_AMBIGUOUS_NAME = re.compile(
    r"(^|_)(token|secret)$|(?<!answer)(?<!cache)(?<!public)_key$|(?-i:^KEY$)", re.IGNORECASE
)
_RANDOM_PART = re.compile(r"(?=[A-Za-z]*\d)(?=\d*[A-Za-z])[A-Za-z\d]{12}")
_KEY_TEXT = r"[\w+/=.-]{16,512}"
_SETTING = re.compile(rf"""\b(\w{{1,64}})["']? *[:=] *["']?({_KEY_TEXT})""")
_SHAPE = re.compile(
    r"\b(hf_|ghp_|AKIA|ASIA|sk-)[A-Za-z0-9]{16}|\bsk-(proj|ant|or|svcacct)-[\w-]{16}"
    r"|\b(gsk_|xai-|github_pat_)[A-Za-z0-9]{20}|\bAIza[\w-]{35}"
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
                if isinstance(name, str) and isinstance(text, str) and _is_secret(name, text):
                    self.refuse(text)
                    raise _error(f"`{name}` has the name of a secret")

    def refuse_source(self, source: str) -> None:
        self.refuse(source)
        for node in ast.walk(ast.parse(source)):
            for target, value in _bindings(node):
                if isinstance(value, ast.Constant):
                    self.refuse({_bound_name(target): value.value})

    def refuse_file(self, content: bytes) -> None:
        """Data may have made-up passwords, so a name counts only if its value looks random."""
        text = content.decode(errors="ignore")
        self.refuse(text)
        for name, value in _SETTING.findall(text):
            if _looks_random(value):
                self.refuse({name: value})


def _looks_random(text: str) -> bool:
    return bool(re.fullmatch(_KEY_TEXT, text) and _RANDOM_PART.search(text))


def _is_secret(name: str, text: str) -> bool:
    if _NAME.search(name):
        return len(text) >= _LENGTH_MIN
    return bool(_AMBIGUOUS_NAME.search(name)) and _looks_random(text)


def _bindings(node: ast.AST) -> Iterator[tuple[ast.AST | None, ast.AST | None]]:
    """Each target to which the node gives a value, with that value."""
    match node:
        case ast.keyword():
            yield node, node.value
        case ast.Assign():
            yield from ((target, node.value) for target in node.targets)
        case ast.AnnAssign():
            yield node.target, node.value
        case ast.Dict():
            yield from zip(node.keys, node.values, strict=True)
        case ast.arguments():
            parameters = reversed([*node.posonlyargs, *node.args])
            yield from zip(parameters, reversed(node.defaults), strict=False)
            yield from zip(node.kwonlyargs, node.kw_defaults, strict=True)


def _bound_name(target: ast.AST | None) -> object:
    match target:
        case ast.keyword() | ast.arg():
            return target.arg
        case ast.Name():
            return target.id
        case ast.Attribute():
            return target.attr
        case ast.Subscript():
            return _bound_name(target.slice)
        case ast.Constant():
            return target.value
    return None


def _error(what: str, variable: str = "NAME") -> YetoError:
    hint = f'read os.environ["{variable}"] inside the function, and pass reward_env="{variable}"'
    return YetoError("E_TYPE", what, hint=hint)
