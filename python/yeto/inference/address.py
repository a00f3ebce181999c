# SPDX-License-Identifier: Apache-2.0
"""Where `yeto serve` listens, and which hosts and web pages may ask it."""

import socket
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from urllib.parse import quote, urlsplit

from aiohttp import web

from yeto.errors import YetoError
from yeto.inference.request import Request, say


def _is_loopback(host: str | None) -> bool:
    with suppress(ValueError):
        return ip_address(host or "").is_loopback
    return host == "localhost"


@dataclass(frozen=True)
class Address:
    listener: socket.socket
    host: str  # By which clients reach it.

    @property
    def root(self) -> str:
        host = f"[{quote(self.host, safe=':')}]" if ":" in self.host else self.host
        return f"http://{host}:{self.listener.getsockname()[1]}"

    def check_sender(self, http: web.Request) -> None:
        """A web page must not get in, not even by pointing its own name at loopback. Beyond
        loopback, the key keeps it out, and clients may know the machine by any name."""
        asked = http.url.host
        is_local = _is_loopback(self.listener.getsockname()[0])
        if is_local and not (_is_loopback(asked) or asked == self.host):
            raise web.HTTPForbidden(text=f"use the host name {self.host} or localhost")
        if not all(_is_own_page(one, asked) for one in http.headers.getall("Origin", ())):
            raise web.HTTPForbidden(text="requests of web pages from other machines are refused")


def _is_own_page(origin: str, asked: str | None) -> bool:
    """Whether it comes from the client's machine or from the server's."""
    with suppress(ValueError):
        host = urlsplit(origin).hostname
        return host is not None and (host == asked or _is_loopback(host))
    return False


def listen(request: Request) -> Address:
    """The caller closes the listener. Raises YetoError."""
    host = request.host.removeprefix("[").removesuffix("]").lower()
    try:
        found = socket.getaddrinfo(host, request.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        what = f"--host {request.host!r} is not an IP address or a known host name"
        raise YetoError("E_CONFIG", what, hint="give it without a scheme and a port") from None
    family, *_, place = min(found, key=lambda one: one[0])  # More clients try IPv4.
    address = ip_address(place[0])
    if not (address.is_loopback or request.api_key_env):
        what = f"--host {host} needs --api-key-env, because other machines can connect"
        hint = "name a variable with a key, or remove --host and forward the port with ssh -L"
        raise YetoError("E_CONFLICT", what, hint=hint)
    takes_both = address.is_unspecified and family == socket.AF_INET6
    try:
        listener = socket.create_server(place, family=family, dualstack_ipv6=takes_both)
    except (OSError, ValueError) as error:
        what = f"cannot listen on port {request.port} of {host}: {error}"
        hint = "--host must be an address of this machine; --port 0 takes any free port"
        raise YetoError("E_CONFIG", what, hint=hint) from None
    if not address.is_loopback:
        say("warning: the key and all messages travel unencrypted; use a trusted network")
    return Address(listener, socket.gethostname() if address.is_unspecified else host)
