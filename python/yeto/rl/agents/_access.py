# SPDX-License-Identifier: Apache-2.0
"""Who can reach the policy: the address of --rl-agent-address, and the episodes' tokens."""

import logging
import re
import secrets
import socket
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any
from urllib.parse import urlsplit

from yeto.errors import YetoError

_TOKEN = re.compile(r"episode-[0-9a-f]{48}")
_ANY = "0.0.0.0"
_ELSEWHERE = "192.0.2.1", 9  # Reserved for documentation, so the default route leads there.


@dataclass(frozen=True)
class Address:
    host: str = "127.0.0.1"
    port: int = 0  # 0: any free one.

    @classmethod
    def parse(cls, text: str | None) -> "Address":
        if text is None:
            return cls()
        with suppress(ValueError):
            url = urlsplit(f"//{text}")
            if url.netloc == text and url.hostname not in (None, "::") and "@" not in text:
                return cls(str(url.hostname), url.port or 0)
        hint = "for example 172.17.0.1 for Docker's bridge, or 0.0.0.0:8100"
        raise YetoError("E_TYPE", "--rl-agent-address takes HOST or HOST:PORT", hint=hint)

    def bind(self) -> socket.socket:
        family = socket.AF_INET6 if ":" in self.host else socket.AF_INET
        try:
            return socket.create_server((self.host, self.port), family=family)
        except (OSError, TypeError) as error:  # The latter for a name that cannot be encoded.
            raise YetoError(
                "E_CONFIG",
                f"the policy cannot listen on {self.host}: {error}",
                "--rl-agent-address",
                f"give {_ANY} or an address of the machine that generates, and a free port or none",
            ) from None

    def host_in_urls(self) -> str:
        if self.host != _ANY:
            return f"[{self.host}]" if ":" in self.host else self.host
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            try:
                probe.connect(_ELSEWHERE)  # This looks up the route, and sends nothing.
            except OSError:
                what = f"--rl-agent-address {_ANY} needs a default route, and this machine has none"
                raise YetoError("E_CONFIG", what, hint="give one of its addresses") from None
            return str(probe.getsockname()[0])


def new_token() -> str:
    return f"episode-{secrets.token_hex(24)}"


def without_tokens(text: str) -> str:
    return _TOKEN.sub("episode-TOKEN", text)


@cache
def keep_tokens_out_of_logs() -> None:
    """HTTP clients log their URLs, with loggers and handlers that the user's code sets up."""
    make = logging.getLogRecordFactory()

    def make_without_tokens(*arguments: Any, **keywords: Any) -> logging.LogRecord:
        record = make(*arguments, **keywords)
        with suppress(Exception):  # The handler reports a message that cannot be formatted.
            if _TOKEN.search(text := record.getMessage()):
                record.msg, record.args = without_tokens(text), ()
            trace = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
            if _TOKEN.search(trace):
                record.exc_info, record.exc_text = None, without_tokens(trace)
        return record

    logging.setLogRecordFactory(make_without_tokens)
