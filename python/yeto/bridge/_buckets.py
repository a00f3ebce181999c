# SPDX-License-Identifier: Apache-2.0
"""Creates and deletes whole buckets on AWS and Google Cloud, which obstore cannot do."""

import shutil
import subprocess
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

import boto3
from botocore.exceptions import BotoCoreError, ClientError

from yeto.bridge import store
from yeto.bridge.credentials import aws, gcp
from yeto.bridge.sky_environment import gcloud_folder
from yeto.errors import YetoError

_GCLOUD_SECONDS = 120


def _run_gcloud(action: str, url: str, *options: str) -> None:
    """SkyPilot needs gcloud too, so a machine that rents on Google Cloud has it."""
    gcloud = shutil.which("gcloud") or str(gcloud_folder() / "gcloud")
    command = [gcloud, "storage", "buckets", action, url, "--quiet", *options]
    try:
        subprocess.run(
            command,
            check=True,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_GCLOUD_SECONDS,
        )
    except subprocess.CalledProcessError as error:
        raise YetoError("E_CREDENTIALS", error.stderr.strip(), url) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise YetoError("E_SETUP", f"cannot run gcloud: {error}", url) from error


def _call_s3(action: str, url: str, region: str, **options: Any) -> None:
    try:
        session = boto3.Session(botocore_session=aws.renewing_session())
        client = session.client("s3", region_name=region, endpoint_url=aws.endpoint() or None)
        getattr(client, action)(Bucket=urlsplit(url).netloc, **options)
    except ClientError as error:
        raise YetoError("E_CREDENTIALS", str(error), url) from error
    except BotoCoreError as error:
        raise YetoError("E_UNREACHABLE", str(error), url) from error


def create(url: str, region: str) -> dict[str, Any]:
    """Creates a private bucket that keeps no deleted objects. On S3, every new bucket is so."""
    if url.startswith("gs://"):
        options = ["--uniform-bucket-level-access", "--public-access-prevention"]
        if project := gcp.named_project():
            options.append(f"--project={project}")
        _run_gcloud("create", url, f"--location={region}", "--soft-delete-duration=0", *options)
        return {}
    if aws.endpoint():  # Another provider's S3 has its own regions.
        region = aws.default_region()
    if region == "us-east-1":  # S3 refuses this one as a LocationConstraint.
        _call_s3("create_bucket", url, region)
    else:
        location = {"LocationConstraint": region}
        _call_s3("create_bucket", url, region, CreateBucketConfiguration=location)
    return {}


def _delete_empty(url: str) -> None:
    if url.startswith("gs://"):
        _run_gcloud("delete", url)
    else:
        region = aws.bucket_region(urlsplit(url).netloc, 10) or aws.default_region()
        _call_s3("delete_bucket", url, region)


def delete(url: str) -> dict[str, Any]:
    """Deletes the bucket with all its objects."""
    try:
        store.delete_below(url)
    except YetoError:
        with suppress(YetoError):  # A bucket that could never be used is empty.
            _delete_empty(url)
            return {}
        raise
    _delete_empty(url)
    return {}
