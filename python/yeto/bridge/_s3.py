# SPDX-License-Identifier: Apache-2.0
"""The requests to an S3 server that obstore cannot make, by boto3. Importing it takes a while."""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import boto3
from boto3.s3.transfer import TransferConfig, create_transfer_manager
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from yeto.bridge.credentials import aws, login
from yeto.bridge.rpc import progress

_DELETES_AT_ONCE = 1000


class Prefix:
    """The objects below a URL. Methods raise YetoError. `names` is a regular expression."""

    def __init__(
        self,
        url: str,
        region: str | None,
        timeouts: tuple[timedelta, timedelta],
        attempts: int,
        translated: Callable[[Exception, str], Exception],
    ) -> None:
        silence, answer = (one.total_seconds() for one in timeouts)
        self._translated = translated
        _, self._bucket, path, *_ = urlsplit(url)
        self._url, self._prefix = url, f"{unquote(path).strip('/')}/".lstrip("/")
        self._payer = {"RequestPayer": "requester"} if login.is_on("AWS_REQUEST_PAYER") else {}
        config = Config(
            connect_timeout=silence,  # It also limits silence while sending.
            read_timeout=answer,
            retries={"total_max_attempts": attempts, "mode": "standard"},
            request_checksum_calculation="when_required",  # Other S3 servers lack the newer ones.
        )
        region = region or aws.default_region()
        self._client = boto3.Session(botocore_session=aws.renewing_session()).client(
            "s3", region_name=region, endpoint_url=aws.endpoint() or None, config=config
        )

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except (BotoCoreError, ClientError) as error:
            raise self._translated(error, self._url) from error

    def _call(self, action: str, **options: Any) -> Any:
        with self._guarded():
            return getattr(self._client, action)(Bucket=self._bucket, **self._payer, **options)

    def _pages(self, action: str) -> Iterator[Any]:
        """None on a server that does not have this kind of listing."""
        listing = self._client.get_paginator(action)
        with self._guarded():
            try:
                yield from listing.paginate(Bucket=self._bucket, Prefix=self._prefix, **self._payer)
            except ClientError as error:
                if _code_of(error) != "NotImplemented":
                    raise

    def upload_if_absent(self, key: str, path: Path, part_bytes: int) -> bool | None:
        """Uploads in parts, with the condition on the last request. None if the server has
        conditions only for single requests."""
        events = self._client.meta.events
        events.register(
            "before-parameter-build.s3.CompleteMultipartUpload",
            lambda params, **_: params.update(IfNoneMatch="*"),
        )
        events.register("after-call.s3.UploadPart", lambda **_: progress())
        settings = {
            "ServerSideEncryption": os.environ.get("AWS_SERVER_SIDE_ENCRYPTION"),
            "SSEKMSKeyId": os.environ.get("AWS_SSE_KMS_KEY_ID"),
        }
        extra = {name: value for name, value in settings.items() if value} | self._payer
        parts = TransferConfig(
            multipart_threshold=1,
            multipart_chunksize=part_bytes,
            preferred_transfer_client="classic",
        )
        with self._guarded():
            try:
                # The manager aborts an upload that fails.
                with create_transfer_manager(self._client, parts) as transfers:
                    transfers.upload(str(path), self._bucket, self._prefix + key, extra).result()
            except ClientError as error:
                if _code_of(error) not in ("PreconditionFailed", "NotImplemented"):
                    raise
                return False if _code_of(error) == "PreconditionFailed" else None
        return True

    def delete_version(self, key: str, version: str) -> None:
        self._call("delete_object", Key=self._prefix + key, VersionId=version)

    def _named(self, entries: Iterable[Any], names: str) -> list[Any]:
        return [one for one in entries if re.fullmatch(names, one["Key"][len(self._prefix) :])]

    def abort_uploads(self, names: str) -> None:
        for page in self._pages("list_multipart_uploads"):
            for one in self._named(page.get("Uploads", ()), names):
                self._call("abort_multipart_upload", Key=one["Key"], UploadId=one["UploadId"])

    def delete_old_versions(self, names: str) -> None:
        """Current objects stay."""
        old: list[Any] = []
        markers: list[Any] = []
        for page in self._pages("list_object_versions"):
            old += [one for one in page.get("Versions", ()) if not one["IsLatest"]]
            markers += page.get("DeleteMarkers", ())
        # Without its marker, a deleted object whose versions are still there would come back.
        for entries in (sorted(old, key=lambda one: -one["Size"]), markers):
            doomed = [
                {"Key": one["Key"], "VersionId": one["VersionId"]}
                for one in self._named(entries, names)
            ]
            for at in range(0, len(doomed), _DELETES_AT_ONCE):
                batch = {"Objects": doomed[at : at + _DELETES_AT_ONCE], "Quiet": True}
                if refused := self._call("delete_objects", Delete=batch).get("Errors"):
                    raise self._translated(OSError(refused[0].get("Code")), self._url)


def _code_of(error: ClientError) -> str:
    return str(error.response["Error"].get("Code"))
