# SPDX-License-Identifier: Apache-2.0
"""AWS: credentials as the AWS CLI finds them, and the endpoint and region of a bucket.

boto3 is imported only if the environment does not have the answer, since that takes a while.
"""

import functools
import hashlib
import json
import os
import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from http.client import HTTPException
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import quote

from yeto.bridge.credentials import login, sky_config
from yeto.bridge.credentials.login import LOGIN, NEVER, Login
from yeto.errors import YetoError, first_line, install_hint

REGIONS = "YETO_S3_REGIONS"  # BUCKET=REGION,...: what the launch has found out.
_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_EXPIRATION = "AWS_CREDENTIAL_EXPIRATION"
_ADVICE = "an access key (aws configure) does not expire"
_EXPORT = 'eval "$(aws configure export-credentials --format env)"'
# By botocore's name of the source.
_KINDS = {
    "sso": "an SSO login",
    "login": "a console login",
    "assume-role": "an assumed role",
    "assume-role-with-web-identity": "a web identity",
    "custom-process": "credential_process",
    "iam-role": "this machine's role",
    "container-role": "this container's role",
}
# These settings of a profile name something that only this machine has.
_LOCAL = {"credential_process", "credential_source", "web_identity_token_file", "login_session"}
_ROLE = ("role_arn", "external_id", "role_session_name", "duration_seconds")
_SSO = ("sso_session", "sso_start_url", "sso_region", "sso_account_id", "sso_role_name", "region")

_regions: dict[tuple[str, str], str] = {}  # By endpoint and bucket.


@contextmanager
def _session() -> Iterator[Any]:
    try:
        from botocore import exceptions, session
    except ImportError as error:
        what = "reading AWS credentials needs the package boto3"
        raise YetoError("E_SETUP", what, "aws", install_hint("object-store")) from error
    try:
        yield session.Session()
    except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
        what = f"cannot renew the AWS credentials: {first_line(error)}"
        raise YetoError("E_UNREACHABLE", what, "aws") from error
    except (exceptions.BotoCoreError, exceptions.ClientError, RuntimeError, ValueError) as error:
        what = f"the AWS credentials cannot be used: {first_line(error)}"
        hint = _EXPORT if isinstance(error, exceptions.MissingDependencyException) else LOGIN["aws"]
        raise YetoError("E_CREDENTIALS", what, "aws", hint) from error


def _chain(session: Any) -> list[dict[str, Any]]:
    """The profile in use, then the one that it assumes its role from, and so on."""
    chain, profiles = [session.get_scoped_config()], session.full_config["profiles"]
    while "role_arn" in chain[-1] and (len(chain) == 1 or "aws_access_key_id" not in chain[-1]):
        source = profiles.get(chain[-1].get("source_profile"))
        if source is None or source in chain[1:]:
            break
        chain.append(source)
    return chain


def _resolve(session: Any) -> Any:
    if any("mfa_serial" in one and "role_arn" in one for one in _chain(session)):
        what = "the AWS profile asks for an MFA code, which a run in the background cannot enter"
        raise YetoError("E_CREDENTIALS", what, "aws", _EXPORT)
    if not session.get_config_variable("region"):  # Any will do for assuming a role.
        session.set_config_variable("region", "us-east-1")
    named = session.get_config_variable("ec2_metadata_service_endpoint")
    if not (named or login.runs_on("amazon")):
        session.get_component("credential_provider").remove("iam-role")
    if (found := session.get_credentials()) is None:
        raise YetoError("E_CREDENTIALS", "there are no AWS credentials", "aws", LOGIN["aws"])
    return found


def _snapshot(found: Any) -> Login:
    frozen = found.get_frozen_credentials()
    values = zip(_KEYS, (frozen.access_key, frozen.secret_key, frozen.token), strict=True)
    keys = {name: value for name, value in values if value}
    if not frozen.token:
        return Login("an access key", keys)
    # botocore has no public name for it; the AWS CLI reads the same attribute.
    end = getattr(found, "_expiry_time", None)
    if end:
        keys[_EXPIRATION] = end.isoformat()
    kind = _KINDS.get(found.method, "a session token")
    renewable = found.method in _KINDS
    return Login(kind, keys, expires=end and end.timestamp(), advice=_ADVICE, renewable=renewable)


def _of_environment() -> Login | None:
    keys = login.variables(" ".join((*_KEYS, _EXPIRATION)))
    if _KEYS[0] not in keys:
        return None
    if keys.keys().isdisjoint({_KEYS[2], _EXPIRATION}):
        return Login("an access key", keys)
    end = login.seconds_of(keys.get(_EXPIRATION, ""))
    return Login("a session token", keys, expires=end, advice=_ADVICE)


def for_nodes() -> Login:
    """Only the keys that sign requests, never the login that they were derived from."""
    if found := _of_environment():
        return found
    with _session() as session:
        return _snapshot(_resolve(session))


def _portable(session: Any, chain: list[dict[str, Any]], kind: str) -> Login:
    """Only the profiles in use. None is called `default`: SkyPilot's daemon on the head would take
    that one instead of the machine's role, with which it ends the machine."""
    *roles, source = chain
    sections = {
        f"profile yeto-{number}": {name: role[name] for name in _ROLE if name in role}
        | {"source_profile": f"yeto-{number + 1}", "region": session.get_config_variable("region")}
        for number, role in enumerate(roles)
    }
    files: dict[str, Path | str] = {}
    is_sso = "sso_account_id" in source
    names = _SSO if is_sso else [name.lower() for name in _KEYS]
    sections[f"profile yeto-{len(roles)}"] = {one: source[one] for one in names if one in source}
    end = None if "aws_session_token" in source else NEVER
    if is_sso:
        if name := source.get("sso_session"):
            sections[f"sso-session {name}"] = session.full_config["sso_sessions"][name]
        key = hashlib.sha1((name or source["sso_start_url"]).encode()).hexdigest()
        files[f".aws/sso/cache/{key}.json"] = path = Path.home() / f".aws/sso/cache/{key}.json"
        with login.reading(path):
            token = json.loads(path.read_text())
            # A token that can be refreshed lasts as long as a session, which an admin decides.
            end = None if name and "refreshToken" in token else login.seconds_of(token["expiresAt"])
    files[".aws/config"] = "".join(
        f"[{title}]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items())
        for title, settings in sections.items()
    )
    return Login(kind, {"AWS_PROFILE": "yeto-0"}, files, end, _ADVICE)


def for_controller(head: str) -> Login:
    """`head` is the head's cloud, "ssh", or empty if the controller runs on this machine."""
    if found := _of_environment():
        return found
    with _session() as session:
        resolved = _resolve(session)
        now, chain = _snapshot(resolved), _chain(session)
        if not now.renewable:
            return now
        portable = resolved.method in ("sso", "assume-role") and _LOCAL.isdisjoint(chain[-1])
        if portable and head != "ssh":
            return _portable(session, chain, now.kind)
    if not head:
        lasts = resolved.method in ("iam-role", "container-role")
        return Login(now.kind, expires=NEVER if lasts else None, advice=_ADVICE)
    if head == "aws" and not sky_config.aws_role("yeto-000000-head-a0"):
        what = f"the head node needs AWS credentials, but those from {now.kind} cannot be copied"
        hint = 'use an access key or SSO, or name its role; see "AWS roles" in docs/guide/clouds.md'
        raise YetoError("E_CREDENTIALS", what, "aws", hint)
    if head in ("aws", "ssh"):
        return Login(now.kind, travels=False)
    return replace(now, kind=f"a copy of the keys from {now.kind}", renewable=False)


def signer() -> Any:
    """A function that gives the current keys, as obstore names them. Raises YetoError at once if
    there are none."""
    names = ("access_key_id", "secret_access_key", "token")
    if os.environ.get(_KEYS[0]):
        return lambda: dict(zip(names, map(login.renewed().get, _KEYS), strict=True))
    with _session() as session:
        found = _resolve(session)
        found.get_frozen_credentials()
    return lambda: dict(zip(names, found.get_frozen_credentials()[:3], strict=True))


def renewing_session() -> Any:
    """A botocore session that signs with the keys of `signer`, and follows their renewal."""
    ask = login.provider(signer())

    def refresh() -> dict[str, Any]:
        key, secret, token, end = ask().values()
        return {"access_key": key, "secret_key": secret, "token": token, "expiry_time": str(end)}

    with _session() as session:
        from botocore.credentials import DeferredRefreshableCredentials

        session._credentials = DeferredRefreshableCredentials(refresh, "yeto")
        return session


def _settings() -> dict[str, Any]:
    """Those of the profile in use, with its endpoint for S3."""
    if not login.path_of("AWS_CONFIG_FILE", "~/.aws/config").exists():
        return {}
    with _session() as session:
        profile = session.get_scoped_config()
        services = session.full_config.get("services", {}).get(profile.get("services"), {})
    return {**profile, **services.get("s3", {})}


def endpoint() -> str:
    """The address of an S3 server other than AWS; empty if none is named."""
    named = login.variables("AWS_ENDPOINT_URL_S3 AWS_ENDPOINT_URL AWS_ENDPOINT")
    return next(iter(named.values()), "") or str(_settings().get("endpoint_url", ""))


def default_region() -> str:
    named = login.variables("AWS_REGION AWS_DEFAULT_REGION")
    return next(iter(named.values()), "") or str(_settings().get("region", "us-east-1"))


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_: Any) -> None:
        return None


@functools.cache
def _tls() -> ssl.SSLContext:
    """Python from python.org has no root certificates on macOS, but botocore brings some."""
    context, botocore = ssl.create_default_context(), find_spec("botocore")
    if botocore and botocore.origin and not context.get_ca_certs():
        context.load_verify_locations(Path(botocore.origin).with_name("cacert.pem"))
    return context


def bucket_region(bucket: str, timeout_s: float) -> str | None:
    """S3 tells anybody a bucket's region, even with a refusal, but signs nothing for another one.
    Other servers get the configured region. None if the server does not answer, or if AWS does not
    know the bucket yet."""
    told = dict(one.split("=", 1) for one in os.environ.get(REGIONS, "").split(",") if "=" in one)
    if bucket in told:
        return told[bucket]
    default = default_region()
    server = endpoint().rstrip("/") or f"https://s3.{default}.amazonaws.com"
    if (server, bucket) not in _regions:
        tls = _tls() if server.startswith("https:") else None
        opener = urllib.request.build_opener(_NoRedirect, urllib.request.HTTPSHandler(context=tls))
        try:
            request = urllib.request.Request(f"{server}/{quote(bucket)}", method="HEAD")
            answer = opener.open(request, timeout=timeout_s)
        except urllib.error.HTTPError as refusal:
            answer = refusal
        except (OSError, HTTPException, ValueError):
            return None
        with answer:
            region = answer.headers.get("x-amz-bucket-region", "")
            may_be_new = answer.status == 404 and not endpoint()
            if (answer.status >= 500 or may_be_new) and not region:
                return None
        _regions[server, bucket] = (
            region if re.fullmatch(r"[a-z-]+-[a-z]+-\d+", region) else default
        )
    return _regions[server, bucket]
