# SPDX-License-Identifier: Apache-2.0
"""Lambda, Modal, Nebius, RunPod and Verda: from the places of their own tools to the files that
SkyPilot reads. Each function gives None if there are no credentials."""

import json
import os
import time
import tomllib
from pathlib import Path
from typing import Any

from yeto.bridge.credentials import login, sky_config
from yeto.bridge.credentials.login import LOGIN, Login
from yeto.errors import YetoError, install_hint

NEBIUS_TOKEN = ".nebius/NEBIUS_IAM_TOKEN.txt"
_NEBIUS_KEY = ".nebius/credentials.json"
_NEBIUS_TOKEN_LIFE_S = 12 * 3600


def _api_key(target: str, text: str | None) -> Login | None:
    """`text` takes the place of SkyPilot's own file."""
    if text or (Path.home() / target).is_file():
        return Login("an API key", files={target: text or Path.home() / target})
    return None


def lambda_cloud() -> Login | None:
    key = os.environ.get("LAMBDA_API_KEY")
    target = ".lambda_cloud/lambda_keys"
    # Lambda has no CLI that would read the variable, so the file comes first.
    return _api_key(target, None) or _api_key(target, key and f"api_key = {key}\n")


def runpod() -> Login | None:
    """`runpod config` and runpodctl write the same file in two forms. SkyPilot reads the first."""
    target = ".runpod/config.toml"
    path = Path.home() / target
    with login.reading(path):
        config = tomllib.loads(path.read_text()) if path.is_file() else {}
    if "default" in config:
        return _api_key(target, None)
    key = os.environ.get("RUNPOD_API_KEY") or config.get("apikey") or config.get("apiKey")
    return _api_key(target, key and f"[default]\napi_key = {json.dumps(key)}\n")


def verda() -> Login | None:
    for prefix in ("VERDA", "DATACRUNCH"):
        given = login.variables(f"{prefix}_CLIENT_ID {prefix}_CLIENT_SECRET")
        if len(given) == 2:
            return Login("an API key", given | login.variables(f"{prefix}_BASE_URL"))
    if found := _api_key(".verda/config.json", None):
        return found
    folder = login.path_of("VERDA_HOME", "~/.verda")
    chosen = (login.read_yaml(folder / "config.yaml").get("auth") or {}).get("profile")
    path = login.path_of("VERDA_SHARED_CREDENTIALS_FILE", folder / "credentials")
    profile = login.read_ini(path, os.environ.get("VERDA_PROFILE") or chosen or "default")
    names = ("client_id", "client_secret", "base_url")
    config = {name: profile[f"verda_{name}"] for name in names if profile.get(f"verda_{name}")}
    return _api_key(".verda/config.json", json.dumps(config) if config else None)


def modal() -> Login | None:
    """Of the active profile only."""
    try:
        from modal.config import config
    except ImportError as error:
        what = "Modal needs the package modal"
        raise YetoError("E_SETUP", what, "modal", install_hint("modal")) from error

    def settings(names: str) -> dict[str, str]:
        return {
            f"MODAL_{one.upper()}": value for one in names.split() if (value := config.get(one))
        }

    place = settings("environment server_url")
    session = settings("access_token oauth_refresh_token oauth_client_id oauth_jwt_key")
    token = settings("token_id token_secret")
    if session:
        advice = "a token (modal token new) does not expire"
        return Login("an OAuth login", session | token | place, expires=None, advice=advice)
    if token:
        return Login("a token", token | place)
    return Login("an OIDC identity", travels=False) if config.get("oidc_token_file") else None


def _nebius_profile(folder: Path) -> tuple[str, dict[str, Any]]:
    """The active profile of Nebius's CLI, with its name."""
    config = login.read_yaml(folder / "config.yaml")
    with login.reading(folder / "config.yaml"):
        profiles = config.get("profiles") or {}
        only = next(iter(profiles)) if len(profiles) == 1 else ""
        name = os.environ.get("NEBIUS_PROFILE") or config.get("default") or only
        return name, dict(profiles.get(name, {}))


def _nebius_key(folder: Path, profile: dict[str, Any]) -> Path | str | None:
    if named := sky_config.section("nebius").get("credentials_file_path"):
        return Path(named).expanduser()
    if (folder / "credentials.json").is_file():
        return folder / "credentials.json"
    if named := profile.get("service-account-credentials-file-path"):
        return Path(named).expanduser()
    if "public-key-id" not in profile:
        return None
    with login.reading(folder / "config.yaml"):
        account = profile["service-account-id"]
        pem = profile.get("private-key")
        pem = pem or Path(profile["private-key-file-path"]).expanduser().read_text()
    key = {"alg": "RS256", "private-key": pem, "kid": profile["public-key-id"]}
    return json.dumps({"subject-credentials": key | {"iss": account, "sub": account}})


def _nebius_tokens(
    folder: Path, name: str, profile: dict[str, Any]
) -> list[tuple[Path | str, float | None]]:
    """Each token with its end. A token is at least as old as its file."""
    paths = [Path.home() / NEBIUS_TOKEN, Path(profile.get("token-file", folder)).expanduser()]
    tokens: list[tuple[Path | str, float | None]] = [
        (path, path.stat().st_mtime + _NEBIUS_TOKEN_LIFE_S) for path in paths if path.is_file()
    ]
    cache = login.read_yaml(folder / "credentials.yaml")
    key = f"federation/{profile.get('federation-endpoint')}/{profile.get('federation-id')}/{name}"
    with login.reading(folder / "credentials.yaml"):
        if cached := (cache.get("tokens") or {}).get(key):
            tokens.append((cached["token"], float(cached.get("expires_at") or 0) or None))
    return tokens + [(token, None) for token in login.variables("NEBIUS_IAM_TOKEN").values()]


def nebius() -> Login | None:
    """A service account comes first. SkyPilot alone would prefer a token, even an expired one."""
    folder = Path.home() / ".nebius"
    name, profile = _nebius_profile(folder)
    files = login.files_in(folder, "NEBIUS_TENANT_ID.txt NEBIUS_DOMAIN.txt", ".nebius")
    if tenant := sky_config.section("nebius").get("tenant_id"):
        files[".nebius/NEBIUS_TENANT_ID.txt"] = str(tenant)
    elif tenant := profile.get("tenant-id"):
        files.setdefault(".nebius/NEBIUS_TENANT_ID.txt", str(tenant))
    if key := _nebius_key(folder, profile):
        return Login("a service account", files=files | {_NEBIUS_KEY: key})
    if not (tokens := _nebius_tokens(folder, name, profile)):
        return None
    # One of unknown age is better only than one that has expired.
    token, end = max(tokens, key=lambda one: one[1] or time.time())
    advice = f"a service account does not expire: {LOGIN['nebius']}"
    return Login("an access token", {}, files | {NEBIUS_TOKEN: token}, end, advice)
