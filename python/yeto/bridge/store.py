# SPDX-License-Identifier: Apache-2.0
"""Object stores of all clouds by obstore: s3://, oss://, gs://, az://, file:// and memory://.

Keys are plain names below the URL. Credentials and endpoints come from the environment and the
usual files, as with each cloud's own tools; they never appear in a message.
"""

import logging
import os
import re
import secrets
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, BinaryIO, Literal
from urllib.parse import urlsplit

from yeto.bridge.credentials import aws, azure, gcp, login
from yeto.bridge.rpc import progress
from yeto.errors import YetoError, install_hint

try:
    import obstore
    from obstore import exceptions
    from obstore.store import S3Store, from_url
except ImportError as error:
    raise YetoError(
        "E_SETUP",
        "object stores need the package obstore",
        "python -m yeto.bridge store",
        install_hint("object-store"),
    ) from error

SCHEMES = (*(name for name in login.CLOUD_OF_SCHEME if name != "modal"), "https", "file", "memory")
# Stores that speak S3 at an address of their own, which somebody must name.
S3_ELSEWHERE = ("r2", "oss")
# Short enough that a caller hears of a dead network soon; it tries again by itself.
RETRY = {"max_retries": 4, "retry_timeout": timedelta(seconds=60)}
# A part is retried for the whole minute, because its failure loses all the other parts.
PART_RETRY = RETRY | {"max_retries": 100}
CLIENT = {"connect_timeout": timedelta(seconds=10), "timeout": timedelta(seconds=300)}
# A quick request sends little, so this much silence means that the connection is dead. Its answer
# may take any time. An upload shows its progress only by whole parts, for which CLIENT has a limit.
SILENCE = timedelta(seconds=30)
QUICK_BYTES = 1 << 20
PART_BYTES = 32 << 20  # Of a download, so that a broken connection loses little.
SINGLE_BYTES = 32 << 20  # `create` sends more than this in parts.
_PART_ATTEMPTS = 12  # The random pauses between them add up to about a minute.
_DELETES_AT_ONCE = 250  # Azure takes 256 in one request, and S3 1,000.
STREAMS = 16  # The parts under way when an object is written from memory, or read into it.
_SAMPLES = 16  # Of QUICK_BYTES each, by which `matches` compares a large object.
_UNSIGNED = {
    "aws": "AWS_SKIP_SIGNATURE",
    "azure": "AZURE_SKIP_SIGNATURE",
    "gcp": "GOOGLE_SKIP_SIGNATURE",
}
# An endpoint for all buckets, also in a private cloud. Any other host is a custom domain.
_OSS_HOST = r"\.aliyuncs\.com$|(^|\.)oss-(cn|ap|eu|me|us)-"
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

Request = Literal["usual", "quick", "parts"]  # The kinds differ in their timeouts and retries.

_stores: dict[tuple[str, Request], Any] = {}
_deletes_versions: dict[str, bool] = {}  # By bucket, once that is known.
_stores_login = ""  # The renewed credentials that they were opened with.


def module_for(url: str) -> Any:
    """The module that serves this URL. Both have check, put, get, write, read, download,
    list_keys and delete."""
    if url.startswith("modal://"):
        from yeto.bridge import modal_volume

        return modal_volume
    return sys.modules[__name__]


def _oss_endpoint(url: str) -> str:
    """The endpoint of an oss:// URL. Empty for other URLs, or if a plain S3 server is named."""
    if not url.startswith("oss://"):
        return ""
    if endpoint := os.environ.get("OSS_ENDPOINT"):
        return endpoint if "://" in endpoint else f"https://{endpoint}"
    if region := os.environ.get("OSS_REGION"):
        return f"https://oss-{region.removeprefix('oss-')}.aliyuncs.com"
    return aws.endpoint() if ".aliyuncs.com" in aws.endpoint() else ""


def _oss_options(url: str, endpoint: str) -> dict[str, Any]:
    """OSS speaks S3, but takes the bucket only as part of the host name. A custom domain stands
    for one bucket."""
    bucket, (scheme, host, *_) = urlsplit(url).netloc, urlsplit(endpoint)
    if re.search(_OSS_HOST, urlsplit(endpoint).hostname or ""):
        host = f"{bucket}.{host.removeprefix(f'{bucket}.')}"
    named = re.search(r"oss-([a-z0-9-]+?)(-internal)?\.", host)
    region = os.environ.get("OSS_REGION") or (named[1] if named else "us-east-1")
    options: dict[str, Any] = {
        "bucket": bucket,
        "prefix": urlsplit(url).path.strip("/") or None,
        # AWS_ENDPOINT_URL_S3 would override the key "endpoint". Only S3Store takes this one.
        "aws_endpoint_url_s3": f"{scheme}://{host}",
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
        return options | {"credential_provider": login.provider(aws.signer())}
    hint = "set OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET"
    raise YetoError("E_CREDENTIALS", "there are no credentials for OSS", url, hint)


def _is_s3(url: str) -> bool:
    return urlsplit(url).scheme in ("s3", "s3a", *S3_ELSEWHERE)


def _is_plain_s3(url: str) -> bool:
    return _is_s3(url) and not _oss_endpoint(url)


def _s3(url: str, attempts: int = 3) -> Any:
    from yeto.bridge._s3 import Prefix

    return Prefix(url, s3_region(url), (SILENCE, CLIENT["timeout"]), attempts, translated)


def s3_region(url: str) -> str | None:
    """The region to sign requests for. None if the server does not answer."""
    scheme, bucket, *_ = urlsplit(url)
    if scheme in S3_ELSEWHERE:
        return aws.default_region()
    return aws.bucket_region(bucket, SILENCE.total_seconds() / 3)


def _s3_options(url: str) -> dict[str, Any]:
    scheme, endpoint = urlsplit(url).scheme, aws.endpoint()
    if not endpoint and scheme in S3_ELSEWHERE:
        raise YetoError(
            "E_CONFIG",
            f"{scheme}:// needs an endpoint URL, but none is set",
            url,
            "set OSS_ENDPOINT, for example to oss-cn-hangzhou.aliyuncs.com"
            if scheme == "oss"
            else "set AWS_ENDPOINT_URL_S3 to your provider's S3 endpoint",
        )
    return {"endpoint": endpoint} if endpoint else {}


def _access(url: str) -> dict[str, Any]:
    """The options that may need credentials and the network. A region of None is not known yet."""
    if urlsplit(url).scheme == "gs":
        return gcp.store_options()
    if login.cloud_of(url) == "azure":
        return azure.store_options(url)
    if not _is_plain_s3(url):
        return {}
    options: dict[str, Any] = {}
    # obstore reads keys in the environment by itself, but only once.
    has_keys = os.environ.get("AWS_ACCESS_KEY_ID") and login.RENEWED_FILE not in os.environ
    if not (has_keys or login.is_on("AWS_SKIP_SIGNATURE")):
        options["credential_provider"] = login.provider(aws.signer())
    return options | {"region": s3_region(url)}


def _open(
    url: str, kind: Request, access: dict[str, Any], headers: dict[str, str] | None = None
) -> Any:
    scheme = urlsplit(url).scheme
    if scheme not in SCHEMES:
        names = ", ".join(f"{name}://" for name in SCHEMES)
        raise YetoError("E_CONFIG", f"the URL scheme {scheme} is not supported", url, names)
    options = {name: value for name, value in access.items() if value is not None}
    if endpoint := _oss_endpoint(url):
        options |= _oss_options(url, endpoint)
    elif _is_s3(url):
        options |= _s3_options(url)
    if scheme == "file":
        options["mkdir"] = True
    elif scheme != "memory":
        client: dict[str, Any] = dict(CLIENT)
        if headers:
            client["default_headers"] = headers
        if kind == "quick":
            client |= {"read_timeout": SILENCE, "timeout": timedelta(days=7)}
        # An endpoint that somebody names as plain http (a store on this machine, say) is meant so.
        named = endpoint or options.get("endpoint") or options.get("azure_storage_endpoint")
        named = named or (os.environ.get("GOOGLE_BASE_URL", "") if scheme == "gs" else "")
        client["allow_http"] = named.startswith("http://")
        retry = PART_RETRY if kind == "parts" else RETRY
        options |= {"retry_config": retry, "client_options": client}
    try:
        known = f"s3{url.removeprefix(scheme)}" if scheme in S3_ELSEWHERE else url
        return S3Store(**options) if endpoint else from_url(known, **options)
    except (exceptions.BaseError, ValueError, TypeError) as error:
        text = f"the object store URL is invalid: {_first_line(error)}"
        raise YetoError("E_CONFIG", text, url) from error


def _store(url: str, kind: Request = "usual") -> Any:
    global _stores_login
    kind = "usual" if url.startswith("memory:") else kind  # A second client would be another store.
    if (renewed := login.apply_renewed()) != _stores_login:
        _stores_login = renewed
        _stores.clear()
    if (store := _stores.get((url, kind))) is None:
        access = _access(url)
        store = _open(url, kind, access)
        if None not in access.values():
            _stores[url, kind] = store
    return store


def _first_line(error: Exception) -> str:
    text = str(error).strip()
    code = re.search(r"<Code>(\w+)</Code>", text)  # the store's own word for it
    line = text.partition("\n")[0][:300]
    return f"{code[1]} ({line})" if code else line


def translated(error: Exception, where: str) -> YetoError:
    text = str(error)
    line = _first_line(error)
    if "NoSuchBucket" in text or "ContainerNotFound" in text:
        return YetoError(
            "E_CONFIG", "there is no such bucket", where, "create the bucket, or correct the URL"
        )
    if "PublicEndpointForbidden" in text:
        what = "OSS does not serve this account at its public endpoints in mainland China"
        hint = (
            "map a custom domain to the bucket and set OSS_ENDPOINT to it; inside Alibaba Cloud, "
            "oss-REGION-internal.aliyuncs.com works too"
        )
        return YetoError("E_CONFIG", what, where, hint)
    if isinstance(error, exceptions.NotFoundError | FileNotFoundError):
        return YetoError("E_NOT_FOUND", "there is no such object", where)
    denied = isinstance(error, exceptions.PermissionDeniedError | exceptions.UnauthenticatedError)
    denied = denied or "ExpiredToken" in text or "AccessDenied" in text
    if denied or "credential" in text.lower() or "403 Forbidden" in text or "401 " in text:
        return YetoError(
            "E_CREDENTIALS",
            f"the store rejected the credentials: {line}",
            where,
            "set the cloud's credentials in its environment variables or credential files",
        )
    if "redirect without LOCATION" in text or "AuthorizationHeaderMalformed" in text:
        hint = "set AWS_REGION to the bucket's region"
        return YetoError("E_CONFIG", "the bucket is in another region", where, hint)
    if re.search("error sending request|[Cc]onnect|dns|timed out|TimedOut|[Rr]ead timeout", text):
        return YetoError("E_UNREACHABLE", f"the store cannot be reached: {line}", where)
    is_busy = re.search(
        r"status( code)?:? (429|50[0234])\b|SlowDown|ServiceUnavailable|InternalError", text
    )
    return YetoError("E_UNREACHABLE" if is_busy else "E_IO", f"the store reports: {line}", where)


@contextmanager
def _guarded(where: str) -> Iterator[None]:
    try:
        yield
    except (exceptions.BaseError, OSError, ValueError) as error:
        raise translated(error, where) from error


def check(url: str) -> dict[str, Any]:
    """The URL can be understood. Nothing is asked over the network."""
    _open(url, "usual", azure.store_options(url) if login.cloud_of(url) == "azure" else {})
    return {}


def region_of(url: str) -> dict[str, Any]:
    """The AWS region of an s3:// bucket. None on another server, or without an answer."""
    return {"region": None if aws.endpoint() else aws.bucket_region(urlsplit(url).netloc, 10)}


def probe(url: str, writes: bool) -> dict[str, Any]:
    """The credentials allow what a run does at this URL. To be read, it may be an object, a prefix
    or a pattern; to be written, it gets a small object for a moment."""
    calls, url = module_for(url), url.rstrip("/")
    if not writes and calls is sys.modules[__name__] and urlsplit(url).path:
        with suppress(YetoError):  # One may be allowed to read an object, but not to list.
            head(*url.rsplit("/", 1))
            return {}
        url = re.sub(r"/[^/]*[*?\[].*", "", url)
    calls.list_keys(url)
    if writes:
        key = f"yeto-probe-{secrets.token_hex(8)}"
        calls.write(url, key, b"")
        calls.delete(url, key)
    return {}


def is_public(url: str) -> dict[str, Any]:
    """Whether anybody can read what is written at this URL. Trying that with a small object covers
    every policy and ACL, and needs no right to read them."""
    unsigned = _UNSIGNED.get(login.cloud_of(url) or "")
    if not unsigned or login.is_on(unsigned):  # The user has chosen a store without logins.
        return {"public": False}
    key, content = f"yeto-probe-{secrets.token_hex(8)}", secrets.token_bytes(8)
    stranger = _open(url, "quick", _access(url) | {"skip_signature": True})
    write(url, key, content)
    try:
        return {"public": bytes(obstore.get(stranger, key).bytes()) == content}
    except (exceptions.BaseError, OSError):
        return {"public": False}
    finally:
        delete(url, key)


def _part_bytes(size: int) -> int:
    return max(5 << 20, size // 9000)  # S3 takes 10,000 parts of at least 5 MiB.


def _parts(path: Path, size: int) -> Iterator[bytes]:
    with open(path, "rb") as file:
        while part := file.read(_part_bytes(size)):
            progress()
            yield part


def _exists(url: str, key: str) -> bool:
    with suppress(exceptions.NotFoundError, FileNotFoundError):
        return bool(obstore.head(_store(url, "quick"), key))
    return False


def _create_at_once(url: str, key: str, path: Path) -> bool:
    with suppress(exceptions.AlreadyExistsError, exceptions.PreconditionError):
        return bool(obstore.put(_store(url), key, path, mode="create"))
    return False


def _create_on_s3(url: str, key: str, path: Path) -> bool:
    created = _s3(url, _PART_ATTEMPTS).upload_if_absent(key, path, _part_bytes(_size(path)))
    return _create_at_once(url, key, path) if created is None else bool(created)


def _create_by_copy(url: str, key: str, path: Path) -> bool:
    temporary = f".{key}.{secrets.token_hex(8)}"
    write(url, temporary, path)
    try:
        obstore.copy(_store(url), temporary, key, overwrite=False)
    except (exceptions.AlreadyExistsError, exceptions.PreconditionError):
        return False
    finally:
        delete(url, temporary)
    return True


def _create_on_oss(url: str, key: str, path: Path) -> bool:
    """OSS refuses If-None-Match. It has a header of its own, which versioned buckets ignore."""
    headers = {"x-oss-forbid-overwrite": "true"}
    try:
        _upload(_open(url, _upload_kind(_size(path)), {}, headers), key, path)
    except exceptions.BaseError as error:
        if "FileAlreadyExists" not in str(error):
            raise
        return False
    return True


def _create(url: str, key: str, path: Path) -> bool:
    if _oss_endpoint(url):
        return _create_on_oss(url, key, path)
    if path.stat().st_size <= SINGLE_BYTES:
        return _create_at_once(url, key, path)
    if _exists(url, key):
        return False
    if login.cloud_of(url) == "azure":  # Its copies may end long after their request.
        write(url, key, path)
        return True
    return (_create_on_s3 if _is_s3(url) else _create_by_copy)(url, key, path)


def put(url: str, key: str, path: str, create: bool) -> dict[str, Any]:
    """The file becomes the object, whole or not at all. create: only if there is none."""
    if create:
        with _guarded(f"{url}/{key}"):
            return {"created": _create(url, key, Path(path))}
    write(url, key, Path(path))
    return {"created": True}


def write(url: str, key: str, content: bytes | Path) -> None:
    """Creates or replaces the object, whole or not at all."""
    with _guarded(f"{url}/{key}"):
        _upload(_store(url, _upload_kind(_size(content))), key, content)


def stream_part_bytes(size: int) -> int:
    """For `write_stream`. A part's time is mostly latency unless it has tens of megabytes."""
    return max(_part_bytes(size), min(size // 256, PART_BYTES))


def write_stream(url: str, key: str, size: int, pieces: Iterator[bytes]) -> None:
    """As `write`, for `size` bytes that are produced while earlier ones are being sent."""
    part = stream_part_bytes(size)
    with _guarded(f"{url}/{key}"):
        source = pieces if size > part else b"".join(pieces)
        store = _store(url, "parts" if size > part else "usual")
        obstore.put(store, key, source, chunk_size=part, max_concurrency=STREAMS)


def read_into(url: str, key: str, begin: int, out: memoryview, on_part: Callable[[], None]) -> None:
    """Fills `out` with the object's bytes from `begin` on. `on_part` may raise to interrupt it."""

    def part(at: int) -> None:
        end = min(at + PART_BYTES, len(out))
        with _guarded(f"{url}/{key}"):
            got = obstore.get_range(_store(url, "quick"), key, start=begin + at, end=begin + end)
            out[at:end] = memoryview(got)
        on_part()

    with ThreadPoolExecutor(STREAMS) as pool:
        list(pool.map(part, range(0, len(out), PART_BYTES)))  # An error cancels the other parts.


def _size(content: bytes | Path) -> int:
    return content.stat().st_size if isinstance(content, Path) else len(content)


def _upload_kind(size: int) -> Request:
    return "quick" if size <= QUICK_BYTES else "parts" if size > _part_bytes(size) else "usual"


def _upload(store: Any, key: str, content: bytes | Path) -> None:
    size = _size(content)
    part = _part_bytes(size)
    source = _parts(content, size) if isinstance(content, Path) and size > part else content
    obstore.put(store, key, source, chunk_size=part, max_concurrency=8)


def _check_size(size: int, max_bytes: int, where: str) -> None:
    if size > max_bytes:
        what = f"the object has {size} bytes, more than the limit of {max_bytes}"
        raise YetoError("E_DATA", what, where)


def read(url: str, key: str, max_bytes: int) -> bytes:
    with _guarded(f"{url}/{key}"):
        found = obstore.get(_store(url, "quick"), key)
        _check_size(found.meta["size"], max_bytes, f"{url}/{key}")
        return bytes(found.bytes())


def download(url: str, key: str, path: Path, max_bytes: int) -> None:
    get(url, key, str(path), max_bytes)


def _save(found: Any, file: BinaryIO) -> None:
    for chunk in found.stream(min_chunk_size=1 << 20):
        file.write(chunk)
        progress()


def get(url: str, key: str, path: str, max_bytes: int) -> dict[str, Any]:
    """The object becomes the file. Refused before anything is written if it is larger. A large
    object comes in parts, four at a time."""
    with _guarded(f"{url}/{key}"):
        found = obstore.get(_store(url, "quick"), key)
        size, tag = found.meta["size"], _tag(found.meta)
        _check_size(size, max_bytes, f"{url}/{key}")
        with open(path, "wb") as file:
            if size <= PART_BYTES:
                _save(found, file)
                return {"bytes": size}
    del found  # This closes its connection.

    def part(begin: int) -> None:
        if not get_part(url, key, path, begin, min(begin + PART_BYTES, size), tag)["same"]:
            raise YetoError("E_IO", "the object changed during its download", f"{url}/{key}")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(part, range(0, size, PART_BYTES)))  # An error cancels the other parts.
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
        found = obstore.get(_store(url, "quick"), key, options={"range": (begin, end)})
        if _tag(found.meta) != tag or found.meta["size"] < end:
            return {"same": False}
        with open(path, "r+b") as file:
            file.seek(begin)
            _save(found, file)
            return {"same": file.tell() == end}


def matches(url: str, key: str, path: str) -> dict[str, Any]:
    """Whether an object of the file's size has its bytes. Of a large one, evenly spread samples are
    compared: an object is only ever replaced as a whole, and a download costs time and traffic."""
    size = os.path.getsize(path)
    stride = max(QUICK_BYTES, (size - QUICK_BYTES) // (_SAMPLES - 1))
    with _guarded(f"{url}/{key}"), open(path, "rb") as file:
        for begin in range(0, size, stride):
            file.seek(begin)
            own = file.read(QUICK_BYTES)
            got = obstore.get_range(_store(url, "quick"), key, start=begin, length=len(own))
            progress()
            if bytes(got) != own:
                return {"same": False}
    return {"same": True}


def list_below(url: str) -> dict[str, Any]:
    """All objects below the URL, however deep, with their size and entity tag."""
    with _guarded(url):
        found = [one for batch in obstore.list(_store(url)) for one in batch]
        return {"objects": [{"name": one["path"], **_described(one)} for one in found]}


def list_keys(url: str) -> dict[str, Any]:
    """Names directly below the URL, ascending."""
    with _guarded(url):
        found = obstore.list_with_delimiter(_store(url, "quick"))["objects"]
        return {"keys": sorted(one["path"] for one in found)}


def sign(url: str, key: str, seconds: int) -> dict[str, Any]:
    """A URL by which anybody can read that one object for so long."""
    life = timedelta(seconds=seconds)
    if url.startswith("gs://") and _store(url).credential_provider:  # obstore would ask a VM's.
        hint = "set GOOGLE_APPLICATION_CREDENTIALS to the key of a service account"
        raise YetoError("E_CREDENTIALS", "a Google user login cannot sign a URL", url, hint)
    with _guarded(f"{url}/{key}"):
        return {"url": obstore.sign(_store(url), "GET", key, life)}


def _version_to_delete(url: str, key: str) -> str | None:
    """The object's id on an S3 bucket with versioning, where a deletion only hides it."""
    bucket = urlsplit(url).netloc
    if not _deletes_versions.get(bucket, True) or not _is_plain_s3(url):
        return None
    try:
        version = obstore.head(_store(url, "quick"), key)["version"]
    except (exceptions.NotFoundError, FileNotFoundError, exceptions.PermissionDeniedError):
        return None
    # An object from before versioning was enabled has the id "null", or on some servers none.
    _deletes_versions[bucket] = version is not None
    return version


def delete(url: str, key: str) -> dict[str, Any]:
    """No error if there is none. On S3, the object does not stay as a hidden version."""
    with _guarded(f"{url}/{key}"), suppress(exceptions.NotFoundError, FileNotFoundError):
        version = _version_to_delete(url, key)
        obstore.delete(_store(url, "quick"), key)  # Its marker keeps older versions hidden.
        if version:
            _delete_version(url, key, version)
    return {}


def _delete_version(url: str, key: str, version: str) -> None:
    try:
        _s3(url).delete_version(key, version)
    except YetoError as error:
        _deletes_versions[urlsplit(url).netloc] = error.code != "E_CREDENTIALS"
        text = "warning: deleted files stay in %s as old versions, which are billed: %s"
        logging.getLogger(__name__).warning(text, url, error.what)


def delete_below(url: str, names: str = ".*") -> dict[str, Any]:
    """Deletes the objects below the URL, however deep, whose names match a regular expression."""
    with _guarded(url):
        store = _store(url, "quick")
        for batch in obstore.list(store, chunk_size=_DELETES_AT_ONCE):
            if doomed := [one["path"] for one in batch if re.fullmatch(names, one["path"])]:
                obstore.delete(store, doomed)
    return {}


def delete_old_versions(url: str, names: str) -> dict[str, Any]:
    """Deletes what an S3 bucket with versioning keeps of such objects, except the current ones."""
    if _is_plain_s3(url):
        _s3(url).delete_old_versions(names)
    return {}


def abort_uploads(url: str, names: str) -> dict[str, Any]:
    """Deletes the parts that unfinished uploads of such objects have left on S3."""
    if _is_plain_s3(url):
        _s3(url).abort_uploads(names)
    return {}
