# SPDX-License-Identifier: Apache-2.0
"""Object stores of all clouds by obstore: s3://, gs://, az://, file:// and memory://.

Keys are plain names below the URL. Credentials and endpoints come from the environment and the
usual files, as with each cloud's own tools; they never appear in a message.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from yeto.errors import YetoError

try:
    import obstore
    from obstore import exceptions
    from obstore.store import from_url
except ImportError as error:
    raise YetoError(
        "E_SETUP",
        "object stores need the package obstore",
        "python -m yeto.bridge store",
        "pip install 'yeto[object-store]'",
    ) from error

SCHEMES = ("s3", "s3a", "gs", "az", "abfs", "abfss", "r2", "oss", "https", "file", "memory")
# Stores that speak S3 at an address of their own, which somebody must name.
S3_ELSEWHERE = ("r2", "oss")
# Short enough that a caller hears of a dead network soon; it tries again by itself.
RETRY = {"max_retries": 4, "retry_timeout": timedelta(seconds=60)}
CLIENT = {"connect_timeout": timedelta(seconds=10), "timeout": timedelta(seconds=300)}

_stores: dict[str, Any] = {}


def _aws_credentials() -> Any:
    """Profiles, SSO and the like, which obstore leaves to boto3; none if boto3 is not there."""
    if "AWS_ACCESS_KEY_ID" in os.environ:
        return None
    try:
        import boto3
        from obstore.auth.boto3 import Boto3CredentialProvider
    except ImportError:
        return None
    session = boto3.Session()
    return Boto3CredentialProvider(session) if session.get_credentials() else None


def _options(url: str) -> dict[str, Any]:
    scheme = urlsplit(url).scheme
    if scheme == "file":
        return {"mkdir": True}
    if scheme == "memory":
        return {}
    client: dict[str, Any] = dict(CLIENT)
    options: dict[str, Any] = {"retry_config": RETRY, "client_options": client}
    if scheme in ("s3", "s3a", *S3_ELSEWHERE):
        # An endpoint that somebody names as plain http (a store on this machine, say) is meant so.
        endpoint = os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")
        if endpoint:
            options["endpoint"] = endpoint
        elif scheme in S3_ELSEWHERE:
            raise YetoError(
                "E_CONFIG",
                f"{scheme}:// needs an endpoint URL, but none is set",
                url,
                "set AWS_ENDPOINT_URL_S3 to your provider's S3 endpoint",
            )
        client["allow_http"] = endpoint.startswith("http://")
        credentials = _aws_credentials()
        if credentials is not None:
            options["credential_provider"] = credentials
    return options


def _store(url: str) -> Any:
    if url not in _stores:
        scheme = urlsplit(url).scheme
        if scheme not in SCHEMES:
            names = ", ".join(f"{name}://" for name in SCHEMES)
            raise YetoError("E_CONFIG", f"the URL scheme {scheme} is not supported", url, names)
        try:
            known = f"s3{url.removeprefix(scheme)}" if scheme in S3_ELSEWHERE else url
            _stores[url] = from_url(known, **_options(url))
        except (exceptions.BaseError, ValueError, TypeError) as error:
            text = f"the object store URL is invalid: {_first_line(error)}"
            raise YetoError("E_CONFIG", text, url) from error
    return _stores[url]


def _first_line(error: Exception) -> str:
    text = str(error).strip()
    code = re.search(r"<Code>(\w+)</Code>", text)  # the store's own word for it
    line = text.partition("\n")[0][:300]
    return f"{code[1]} ({line})" if code else line


def _translated(error: Exception, where: str) -> YetoError:
    text = str(error)
    line = _first_line(error)
    if "NoSuchBucket" in text or "ContainerNotFound" in text:
        return YetoError(
            "E_CONFIG", "there is no such bucket", where, "create the bucket, or correct the URL"
        )
    if isinstance(error, exceptions.NotFoundError | FileNotFoundError):
        return YetoError("E_NOT_FOUND", "there is no such object", where)
    denied = isinstance(error, exceptions.PermissionDeniedError | exceptions.UnauthenticatedError)
    if denied or "credential" in text.lower() or "403 Forbidden" in text or "401 " in text:
        return YetoError(
            "E_CREDENTIALS",
            f"the store rejected the credentials: {line}",
            where,
            "set the cloud's credentials in its environment variables or credential files",
        )
    if any(part in text for part in ("error sending request", "connect", "dns", "timed out")):
        return YetoError("E_UNREACHABLE", f"the store cannot be reached: {line}", where)
    return YetoError("E_IO", f"the store reports: {line}", where)


@contextmanager
def _guarded(where: str) -> Iterator[None]:
    try:
        yield
    except (exceptions.BaseError, OSError, ValueError) as error:
        raise _translated(error, where) from error


def check(url: str) -> dict[str, Any]:
    """The URL can be understood. Nothing is asked over the network."""
    _store(url)
    return {}


def put(url: str, key: str, path: str, create: bool) -> dict[str, Any]:
    """The file becomes the object, whole or not at all. create: only if there is none."""
    with _guarded(f"{url}/{key}"):
        try:
            # One request for `create`: a condition holds for single uploads only.
            obstore.put(_store(url), key, Path(path), mode="create" if create else "overwrite")
        except (exceptions.AlreadyExistsError, exceptions.PreconditionError):
            if not create:
                raise
            return {"created": False}
        return {"created": True}


def get(url: str, key: str, path: str, max_bytes: int) -> dict[str, Any]:
    """The object becomes the file. Refused before anything is written if it is larger."""
    with _guarded(f"{url}/{key}"):
        found = obstore.get(_store(url), key)
        size = found.meta["size"]
        if size > max_bytes:
            raise YetoError(
                "E_DATA",
                f"the object has {size} bytes, more than the limit of {max_bytes}",
                f"{url}/{key}",
            )
        with open(path, "wb") as file:
            for chunk in found.stream(min_chunk_size=4 << 20):
                file.write(chunk)
        return {"bytes": size}


def _tag(meta: Any) -> str:
    """The object's entity tag, which is another one when the object is. Of servers that have none,
    the time it was changed; empty if they do not say that either."""
    changed = meta["last_modified"]
    return meta["e_tag"] or (changed.isoformat() if changed.timestamp() > 0 else "")


def _described(meta: Any) -> dict[str, Any]:
    return {"bytes": meta["size"], "tag": _tag(meta)}


def head(url: str, key: str) -> dict[str, Any]:
    with _guarded(f"{url}/{key}"):
        return _described(obstore.head(_store(url), key))


def get_part(url: str, key: str, path: str, begin: int, end: int, tag: str) -> dict[str, Any]:
    """Bytes [begin, end) of the object, written to that place of the file, which exists. Nothing is
    written, and same is false, if the object's entity tag is no longer `tag`."""
    with _guarded(f"{url}/{key}"):
        found = obstore.get(_store(url), key, options={"range": (begin, end)})
        if _tag(found.meta) != tag or found.meta["size"] < end:
            return {"same": False}
        with open(path, "r+b") as file:
            file.seek(begin)
            for chunk in found.stream(min_chunk_size=4 << 20):
                file.write(chunk)
            return {"same": file.tell() == end}


def list_below(url: str) -> dict[str, Any]:
    """All objects below the URL, however deep, with their size and entity tag."""
    with _guarded(url):
        found = [one for batch in obstore.list(_store(url)) for one in batch]
        return {"objects": [{"name": one["path"], **_described(one)} for one in found]}


def list_keys(url: str) -> dict[str, Any]:
    """Names directly below the URL, ascending."""
    with _guarded(url):
        found = obstore.list_with_delimiter(_store(url))["objects"]
        return {"keys": sorted(one["path"] for one in found)}


def sign(url: str, key: str, seconds: int) -> dict[str, Any]:
    """A URL by which anybody can read that one object for so long."""
    life = timedelta(seconds=seconds)
    with _guarded(f"{url}/{key}"):
        return {"url": obstore.sign(_store(url), "GET", key, life)}


def delete(url: str, key: str) -> dict[str, Any]:
    """No error if there is none."""
    with _guarded(f"{url}/{key}"), suppress(exceptions.NotFoundError, FileNotFoundError):
        obstore.delete(_store(url), key)
    return {}


METHODS = {
    "check": check,
    "put": put,
    "get": get,
    "head": head,
    "sign": sign,
    "get_part": get_part,
    "list": list_keys,
    "list_below": list_below,
    "delete": delete,
}
