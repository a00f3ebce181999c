# SPDX-License-Identifier: Apache-2.0
"""Opens what a store flag names: a folder, a bucket or a Modal Volume. The native program comes
here too for every URL."""

import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from yeto._shared_answers import answered_by_login
from yeto.bridge.credentials.login import CLOUD_OF_SCHEME
from yeto.bridge.rpc import Method
from yeto.errors import YetoError

_NO_STORES = ("https://", "memory://")  # Only read, or gone with the process.
_URL = re.compile(r"[^/:]+://")
_KEY = re.compile(r"\w[\w.=+-]{0,199}", re.ASCII)


def checked(key: str) -> str:
    """Returns the key. Raises YetoError (E_DATA) unless it is a plain file name."""
    if not _KEY.fullmatch(key):
        raise YetoError("E_DATA", f"{key[:200]!r} is not a valid name for an object in a store")
    return key


def is_url(place: str | Path) -> bool:
    """As `Place::is_url` in base/place.h. A file:// URL is one."""
    return _URL.match(str(place)) is not None


def parse_store(place: str | Path) -> Path | None:
    """The folder of a local store, or None for a remote one. Raises YetoError for a bad URL."""
    if not is_url(place):
        return Path(place)
    url = urlsplit(str(place))
    if url.password or ("@" in url.netloc and CLOUD_OF_SCHEME.get(url.scheme) != "azure"):
        what = "a store's URL must not contain credentials"
        raise YetoError("E_CONFIG", what, hint="use the environment")
    if url.scheme == "file" and url.netloc in ("", "localhost") and url.path:
        return Path(unquote(url.path))
    if url.scheme in CLOUD_OF_SCHEME and url.netloc:
        return None
    what = f"the URL scheme {url.scheme} is not supported"
    if url.scheme in (*CLOUD_OF_SCHEME, "file"):
        what = "the URL names no bucket or folder"
    hint = f"use a folder, or SCHEME://BUCKET/PATH with one of {', '.join(CLOUD_OF_SCHEME)}"
    raise YetoError("E_CONFIG", what, str(place), hint)


def _locate(place: str | Path) -> tuple[Any, str]:
    """The module that serves a place, and its name for that place. Only a bucket needs obstore."""
    if (folder := parse_store(place)) is not None:
        return import_module("yeto.bridge.folder"), str(folder.absolute())
    name = "modal_volume" if str(place).startswith("modal://") else "store"
    return import_module(f"yeto.bridge.{name}"), str(place).rstrip("/")


class ObjectStore:
    """Objects that exist whole or not at all, as `yeto.rl.ports.Store` describes them. Every call
    has a deadline, and none uses conditional writes."""

    poll_seconds = 1.0

    def __init__(self, url: str | Path) -> None:
        self._calls, place = _locate(url)
        self.url = place
        self._calls.check(place)
        if not is_url(place):
            self.poll_seconds = 0.05
        self.list_seconds = getattr(self._calls, "LIST_SECONDS", 0.0)

    def child(self, name: str) -> "ObjectStore":
        return ObjectStore(f"{self.url}/{checked(name)}")

    def put(self, key: str, content: bytes | Path) -> None:
        self._calls.write(self.url, checked(key), content)

    def get(self, key: str, max_bytes: int) -> bytes:
        content: bytes = self._calls.read(self.url, checked(key), max_bytes)
        return content

    def download(self, key: str, path: Path, max_bytes: int) -> None:
        self._calls.download(self.url, checked(key), path, max_bytes)

    def keys(self) -> list[str]:
        return list(self._calls.list_keys(self.url)["keys"])

    def delete(self, key: str) -> None:
        self._calls.delete(self.url, checked(key))


def open_store(place: str | Path) -> ObjectStore:
    """The store at a URL or in a folder. Nothing is created or contacted yet. Raises YetoError if
    the URL is invalid or its package is missing."""
    return ObjectStore(place)


def _method(name: str, parameters: str = "") -> Method:
    """Calls the function `name` of the module that serves the request's URL."""

    def call(url: str, **more: Any) -> dict[str, Any]:
        if not is_url(url) and not url.startswith("/"):
            raise YetoError("E_CONFIG", "this is neither a URL nor an absolute path", url)
        if url.startswith(_NO_STORES) or name == "probe":
            calls = import_module("yeto.bridge.store")
        else:
            calls, url = _locate(url)
        if not hasattr(calls, name):
            raise YetoError(
                "E_CONFIG", "this kind of store cannot be used here", url, "use a bucket"
            )
        return dict(getattr(calls, name)(url, **more))

    kind = inspect.Parameter.KEYWORD_ONLY
    listed = [inspect.Parameter(one, kind) for one in ("url", *parameters.split())]
    vars(call)["__signature__"] = inspect.Signature(listed)
    return call


def _create_bucket(url: str, region: str) -> dict[str, Any]:
    return dict(import_module("yeto.bridge._buckets").create(url, region))


def _delete_bucket(url: str) -> dict[str, Any]:
    return dict(import_module("yeto.bridge._buckets").delete(url))


def _parse(url: str) -> dict[str, Any]:
    """Checks only the form of a URL, which needs no package and no credentials."""
    if not url.startswith(_NO_STORES):
        parse_store(url)
    return {}


def _touch(url: str, key: str) -> dict[str, Any]:
    """Creates an empty object."""
    open_store(url).put(key, b"")
    return {}


METHODS: dict[str, Method] = {
    "touch": _touch,
    "matches": _method("matches", "key path"),
    "parse": _parse,
    "check": _method("check"),
    "probe": _method("probe", "writes"),
    "is_public": _method("is_public"),
    "region": _method("region_of"),
    "put": _method("put", "key path create"),
    "get": _method("get", "key path max_bytes"),
    "head": answered_by_login("head")(_method("head", "key")),
    "sign": _method("sign", "key seconds"),
    "get_part": _method("get_part", "key path begin end tag"),
    "list": _method("list_keys"),
    "list_below": answered_by_login("list_below")(_method("list_below")),
    "delete": _method("delete", "key"),
    "delete_below": _method("delete_below", "names"),
    "delete_old_versions": _method("delete_old_versions", "names"),
    "abort_uploads": _method("abort_uploads", "names"),
    "check_many_writers": _method("check_many_writers"),
    "create_bucket": _create_bucket,
    "delete_bucket": _delete_bucket,
}
