# SPDX-License-Identifier: Apache-2.0
"""Object stores of all clouds by obstore: s3://, oss://, gs://, az://, file:// and memory://.

Keys are plain names below the URL. Credentials and endpoints come from the environment and the
usual files, as with each cloud's own tools; they never appear in a message.
"""

import os
import re
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from yeto.errors import YetoError

try:
    import obstore
    from obstore import exceptions
    from obstore.store import S3Store, from_url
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
# A quick request sends little, so this much silence means that the connection is dead.
SILENCE = timedelta(seconds=30)
QUICK_BYTES = 1 << 20
PART_BYTES = 32 << 20  # Of a download, so that no single request reaches the client's timeout.
# The variables of Alibaba Cloud's SDKs and tools: key id, secret and session token.
OSS_CREDENTIALS = (
    ("OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET", "OSS_SESSION_TOKEN"),
    (
        "ALIBABA_CLOUD_ACCESS_KEY_ID",
        "ALIBABA_CLOUD_ACCESS_KEY_SECRET",
        "ALIBABA_CLOUD_SECURITY_TOKEN",
    ),
    ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"),
)

_stores: dict[tuple[str, bool], Any] = {}


def module_for(url: str) -> Any:
    """The module that serves this URL. Both have check, put, get, write, read, download,
    list_keys and delete."""
    if url.startswith("modal://"):
        from yeto.bridge import modal_volume

        return modal_volume
    return sys.modules[__name__]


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


def _s3_endpoint() -> str:
    return os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL", "")


def _oss_endpoint(url: str) -> str:
    """The endpoint of an oss:// URL. Empty for other URLs, or if a plain S3 server is named."""
    if not url.startswith("oss://"):
        return ""
    if endpoint := os.environ.get("OSS_ENDPOINT"):
        return endpoint if "://" in endpoint else f"https://{endpoint}"
    if region := os.environ.get("OSS_REGION"):
        return f"https://oss-{region.removeprefix('oss-')}.aliyuncs.com"
    return _s3_endpoint() if ".aliyuncs.com" in _s3_endpoint() else ""


def _oss_options(url: str, endpoint: str) -> dict[str, Any]:
    """OSS speaks S3, but takes the bucket only as part of the host name."""
    bucket, (scheme, host, *_) = urlsplit(url).netloc, urlsplit(endpoint)
    host = host.removeprefix(f"{bucket}.")
    named = re.search(r"oss-([a-z0-9-]+?)(-internal)?\.", host)
    region = os.environ.get("OSS_REGION") or (named[1] if named else "us-east-1")
    options: dict[str, Any] = {
        "bucket": bucket,
        "prefix": urlsplit(url).path.strip("/") or None,
        # AWS_ENDPOINT_URL_S3 would override the key "endpoint". Only S3Store takes this one.
        "aws_endpoint_url_s3": f"{scheme}://{bucket}.{host}",
        "region": region.removeprefix("oss-"),
        "virtual_hosted_style_request": True,
        "disable_bulk_delete": True,  # OSS rejects the bulk request that obstore sends.
    }
    for names in OSS_CREDENTIALS:
        key, secret, token = (os.environ.get(name) or None for name in names)
        if key and secret:
            found = dict(access_key_id=key, secret_access_key=secret, token=token, expires_at=None)
            return options | {"credential_provider": found.copy}
    if "AWS_PROFILE" in os.environ or Path("~/.aws/credentials").expanduser().exists():
        return options | {"credential_provider": _aws_credentials()}
    hint = "set OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET"
    raise YetoError("E_CREDENTIALS", "there are no credentials for OSS", url, hint)


def _options(url: str, quick: bool) -> dict[str, Any]:
    scheme = urlsplit(url).scheme
    if scheme == "file":
        return {"mkdir": True}
    if scheme == "memory":
        return {}
    client: dict[str, Any] = CLIENT | ({"read_timeout": SILENCE} if quick else {})
    options: dict[str, Any] = {"retry_config": RETRY, "client_options": client}
    if endpoint := _oss_endpoint(url):
        client["allow_http"] = endpoint.startswith("http://")
        options |= _oss_options(url, endpoint)
    elif scheme in ("s3", "s3a", *S3_ELSEWHERE):
        # An endpoint that somebody names as plain http (a store on this machine, say) is meant so.
        endpoint = _s3_endpoint()
        if endpoint:
            options["endpoint"] = endpoint
        elif scheme in S3_ELSEWHERE:
            raise YetoError(
                "E_CONFIG",
                f"{scheme}:// needs an endpoint URL, but none is set",
                url,
                "set OSS_ENDPOINT, for example to oss-cn-hangzhou.aliyuncs.com"
                if scheme == "oss"
                else "set AWS_ENDPOINT_URL_S3 to your provider's S3 endpoint",
            )
        client["allow_http"] = endpoint.startswith("http://")
        credentials = _aws_credentials()
        if credentials is not None:
            options["credential_provider"] = credentials
    return options


def _store(url: str, quick: bool = False) -> Any:
    scheme = urlsplit(url).scheme
    quick = quick and scheme != "memory"  # A second client would be another store.
    if (url, quick) not in _stores:
        if scheme not in SCHEMES:
            names = ", ".join(f"{name}://" for name in SCHEMES)
            raise YetoError("E_CONFIG", f"the URL scheme {scheme} is not supported", url, names)
        try:
            known = f"s3{url.removeprefix(scheme)}" if scheme in S3_ELSEWHERE else url
            create = S3Store if _oss_endpoint(url) else partial(from_url, known)
            _stores[url, quick] = create(**_options(url, quick))
        except (exceptions.BaseError, ValueError, TypeError) as error:
            text = f"the object store URL is invalid: {_first_line(error)}"
            raise YetoError("E_CONFIG", text, url) from error
    return _stores[url, quick]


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
    if create and _oss_endpoint(url):
        what = "OSS has no conditional writes, which this use of a store needs"
        raise YetoError("E_CONFIG", what, url, "use a folder, or an s3://, gs:// or az:// URL")
    with _guarded(f"{url}/{key}"):
        try:
            # One request for `create`: a condition holds for single uploads only.
            obstore.put(_store(url), key, Path(path), mode="create" if create else "overwrite")
        except (exceptions.AlreadyExistsError, exceptions.PreconditionError):
            if not create:
                raise
            return {"created": False}
        return {"created": True}


def write(url: str, key: str, content: bytes | Path) -> None:
    """Creates or replaces the object, whole or not at all."""
    with _guarded(f"{url}/{key}"):
        size = content.stat().st_size if isinstance(content, Path) else len(content)
        part = max(5 << 20, size // 9000)  # An upload may have 10,000 parts.
        obstore.put(_store(url, quick=size <= QUICK_BYTES), key, content, chunk_size=part)


def _check_size(size: int, max_bytes: int, where: str) -> None:
    if size > max_bytes:
        what = f"the object has {size} bytes, more than the limit of {max_bytes}"
        raise YetoError("E_DATA", what, where)


def read(url: str, key: str, max_bytes: int) -> bytes:
    with _guarded(f"{url}/{key}"):
        found = obstore.get(_store(url, quick=True), key)
        _check_size(found.meta["size"], max_bytes, f"{url}/{key}")
        return bytes(found.bytes())


def download(url: str, key: str, path: Path, max_bytes: int) -> None:
    """As `get`, but a large object comes in parts, four at a time."""
    with _guarded(f"{url}/{key}"):
        if max_bytes <= PART_BYTES:
            path.write_bytes(read(url, key, max_bytes))
            return
        found = _described(obstore.head(_store(url, quick=True), key))
        size = found["bytes"]
        _check_size(size, max_bytes, f"{url}/{key}")
        path.write_bytes(b"")

    def part(begin: int) -> bool:
        end = min(begin + PART_BYTES, size)
        return bool(get_part(url, key, str(path), begin, end, found["tag"])["same"])

    with ThreadPoolExecutor(4) as pool:
        if not all(pool.map(part, range(0, size, PART_BYTES))):
            raise YetoError("E_IO", "the object changed during its download", f"{url}/{key}")


def get(url: str, key: str, path: str, max_bytes: int) -> dict[str, Any]:
    """The object becomes the file. Refused before anything is written if it is larger."""
    with _guarded(f"{url}/{key}"):
        found = obstore.get(_store(url), key)
        size = found.meta["size"]
        _check_size(size, max_bytes, f"{url}/{key}")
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
        found = obstore.list_with_delimiter(_store(url, quick=True))["objects"]
        return {"keys": sorted(one["path"] for one in found)}


def sign(url: str, key: str, seconds: int) -> dict[str, Any]:
    """A URL by which anybody can read that one object for so long."""
    life = timedelta(seconds=seconds)
    with _guarded(f"{url}/{key}"):
        return {"url": obstore.sign(_store(url), "GET", key, life)}


def delete(url: str, key: str) -> dict[str, Any]:
    """No error if there is none."""
    with _guarded(f"{url}/{key}"), suppress(exceptions.NotFoundError, FileNotFoundError):
        obstore.delete(_store(url, quick=True), key)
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
