# SPDX-License-Identifier: Apache-2.0
"""Google Cloud: gcloud's files, and application default credentials for gs://."""

import json
import os
import time
import urllib.error
import urllib.request
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from yeto.bridge.credentials import login, sky_config
from yeto.bridge.credentials.login import LOGIN, NEVER, Login
from yeto.errors import YetoError

FILES = "*credentials.* access_tokens.db active_config configurations/* legacy_credentials/*/*"
_VARIABLES = (
    "CLOUDSDK_ACTIVE_CONFIG_NAME CLOUDSDK_CORE_ACCOUNT CLOUDSDK_CORE_PROJECT GOOGLE_CLOUD_PROJECT"
)
_DEFAULT = "application_default_credentials.json"
_SERVICE_KEY, _USER, _TOKEN = (
    "GOOGLE_SERVICE_ACCOUNT_KEY",
    "YETO_GOOGLE_LOGIN",
    "GOOGLE_BEARER_TOKEN",
)
_PATHS = "GOOGLE_SERVICE_ACCOUNT GOOGLE_SERVICE_ACCOUNT_PATH"  # obstore's own.
_ADVICE = "a service account's key (GOOGLE_APPLICATION_CREDENTIALS) does not expire"
_TOKEN_URL = "https://oauth2.googleapis.com/token"


def _folder() -> Path:
    return login.path_of("CLOUDSDK_CONFIG", "~/.config/gcloud")


def _account() -> str:
    """The one of gcloud's active configuration."""
    active = _folder() / "active_config"
    name = os.environ.get("CLOUDSDK_ACTIVE_CONFIG_NAME") or (
        active.read_text().strip() if active.is_file() else "default"
    )
    core = login.read_ini(_folder() / f"configurations/config_{name}", "core")
    return os.environ.get("CLOUDSDK_CORE_ACCOUNT") or core.get("account", "")


def _key_file(variables: str) -> Path | None:
    """A named file, that of `gcloud auth application-default login`, or of `gcloud auth login`."""
    for path in login.variables(variables).values():
        return Path(path).expanduser()
    usual = (_folder() / _DEFAULT, _folder() / "legacy_credentials" / _account() / "adc.json")
    return next((path for path in usual if path.is_file()), None)


def for_machines() -> Login | None:
    files = login.files_in(_folder(), FILES, ".config/gcloud")
    path = _key_file("GOOGLE_APPLICATION_CREDENTIALS")
    if path is None:
        return Login("this machine's identity", travels=False) if login.runs_on("google") else None
    files[f".config/gcloud/{_DEFAULT}"] = path
    with login.reading(path):
        lasts = json.loads(path.read_text())["type"] == "service_account"
    # SkyPilot also runs gcloud, which has a login of its own.
    if lasts and _account().endswith(".gserviceaccount.com"):
        return Login("a service account", login.variables(_VARIABLES), files)
    advice = f"{_ADVICE}; also run gcloud auth activate-service-account"
    return Login("a user login", login.variables(_VARIABLES), files, None, advice)


def named_project() -> str | None:
    """The project that SkyPilot rents in. None if that is gcloud's own."""
    named = login.variables("GOOGLE_CLOUD_PROJECT GCLOUD_PROJECT")
    project = sky_config.section("gcp").get("project_id") or next(iter(named.values()), None)
    if not project and (path := _key_file("GOOGLE_APPLICATION_CREDENTIALS")):
        with login.reading(path):
            project = json.loads(path.read_text()).get("project_id")
    return project


def _key() -> dict[str, Any] | None:
    """The key for stores. None if the machine's own identity is to be used."""
    given = login.variables(f"{_SERVICE_KEY} {_USER}")
    path = None if given else _key_file(f"{_PATHS} GOOGLE_APPLICATION_CREDENTIALS")
    if not (given or path):
        if login.runs_on("google") or "GCE_METADATA_HOST" in os.environ:
            return None
        raise YetoError(
            "E_CREDENTIALS", "there are no Google Cloud credentials", "gcp", LOGIN["gcp"]
        )
    with login.reading(path or f"${next(iter(given))}"):
        key = dict(json.loads(path.read_text() if path else next(iter(given.values()))))
    if key.setdefault("type", "service_account") not in ("service_account", "authorized_user"):
        what = f"Google credentials of type {key['type']} are not supported for gs://"
        raise YetoError(
            "E_CREDENTIALS", what, str(path), f"use a service account, or: {LOGIN['gcp']}"
        )
    return key


def _access_token(user: dict[str, Any]) -> tuple[str, float]:
    """A token for a user login, and its end in wall seconds (RFC 6749, section 6)."""
    form = {name: user.get(name, "") for name in ("client_id", "client_secret", "refresh_token")}
    body = urlencode(form | {"grant_type": "refresh_token"}).encode()
    try:
        with urllib.request.urlopen(user.get("token_uri", _TOKEN_URL), body, timeout=30) as answer:
            token = json.load(answer)
        return token["access_token"], time.time() + token["expires_in"]
    except (OSError, ValueError, KeyError) as error:
        if isinstance(error, urllib.error.HTTPError) and error.code in (400, 401):
            what = "the Google Cloud login has expired or was revoked"
            raise YetoError("E_CREDENTIALS", what, "gcp", LOGIN["gcp"]) from error
        raise YetoError(
            "E_UNREACHABLE", f"cannot get a token from Google: {error}", "gcp"
        ) from error


def for_stores(on_nodes: bool) -> Login:
    """Of a user login, nodes get only a token of an hour."""
    if token := login.variables(_TOKEN):
        return Login("an access token", token, expires=None, advice=_ADVICE)
    key = _key()
    if key is None:
        return Login("this machine's identity", travels=False)
    if key["type"] == "service_account":
        return Login("a service account", {_SERVICE_KEY: json.dumps(key)}, expires=NEVER)
    if on_nodes:
        value, end = _access_token(key)
        return Login("a user login", {_TOKEN: value}, expires=end, renewable=True)
    return Login("a user login", {_USER: json.dumps(key)}, expires=None, advice=_ADVICE)


def store_options() -> dict[str, Any]:
    """For obstore's GCSStore."""
    if login.is_on("GOOGLE_SKIP_SIGNATURE") or login.variables(f"{_SERVICE_KEY} {_PATHS}"):
        return {}
    if os.environ.get(_TOKEN):
        return {"credential_provider": login.provider(lambda: {"token": login.renewed()[_TOKEN]})}
    key = _key()
    if key is None or key["type"] == "service_account":
        return {"service_account_key": json.dumps(key)} if key else {}
    unused = [_access_token(key)]  # A login that has expired is reported at once.

    def renew() -> dict[str, Any]:
        token, end = unused.pop() if unused else _access_token(key)
        return {"token": token, "expires_at": datetime.fromtimestamp(end, UTC)}

    return {"credential_provider": renew}
