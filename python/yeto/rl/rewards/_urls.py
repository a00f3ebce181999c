# SPDX-License-Identifier: Apache-2.0
"""The URLs of services that rewards call. Their secrets stay in variables, written as ${NAME}."""

import os
import re
from collections.abc import Container
from urllib.parse import parse_qsl, urlsplit

from yeto.errors import YetoError

_VARIABLE = re.compile(r"\$\{(\w+)\}")
_SECRET_PARAMETER = re.compile("key|token|secret|pass|sig|auth|credential", re.IGNORECASE)


def shown_name(name: str) -> str:
    """A reward's name for logs. Of a URL this is only the server, since the rest may be secret."""
    url = re.match(r"((?:cybergym[\w-]*:)?\w+://)(?:.*@)?([^/?#]*)", name)
    return url[1] + url[2] if url else name


def expanded_url(name: str, available: Container[str] = os.environ) -> str:
    """Raises YetoError if it is invalid, holds a secret, or uses a variable not `available`."""
    shown = shown_name(name)
    hint = "write ${NAME} in its place, in single quotes, and add --reward-env NAME"
    if missing := [one for one in _VARIABLE.findall(name) if one not in available]:
        what = f"the URL {shown} uses the variable {missing[0]}"
        raise YetoError("E_CONFIG", what, hint=f"set it, and add --reward-env {missing[0]}")
    try:
        parts = urlsplit(_VARIABLE.sub("", name))
        values = [value for key, value in parse_qsl(parts.query) if _SECRET_PARAMETER.search(key)]
        if values or (parts.username if parts.password is None else parts.password):
            raise YetoError("E_CONFIG", f"the URL {shown} holds a password or key", hint=hint)
        url = _VARIABLE.sub(lambda match: os.environ[match[1]], name)
        parts = urlsplit(url)
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0:
            return url
    except ValueError:
        pass
    raise YetoError("E_CONFIG", f"{shown} is not a valid http or https URL")
