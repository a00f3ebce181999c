# SPDX-License-Identifier: Apache-2.0
"""Azure: the files of `az login`, and the settings of `az storage` for az:// and abfs://."""

import json
import os
import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from yeto.bridge.credentials import login
from yeto.bridge.credentials.login import Login, Store
from yeto.errors import YetoError

FILES = (
    "azureProfile.json clouds.config config msal_token_cache.json service_principal_entries.json"
)
_SIGNATURES = "YETO_AZURE_SAS"  # JSON: a shared access signature for each ACCOUNT/CONTAINER.
_ACCOUNT, _KEY, _SAS, _ENDPOINT = (
    f"AZURE_STORAGE_{name}" for name in ("ACCOUNT_NAME", "ACCOUNT_KEY", "SAS_KEY", "ENDPOINT")
)
# obstore's variable, and its names in az's settings and in a connection string.
_NAMES = (
    (_ACCOUNT, "account", "AccountName"),
    (_KEY, "key", "AccountKey"),
    (_SAS, "sas_token", "SharedAccessSignature"),
    (_ENDPOINT, "account_url", "BlobEndpoint"),
)
_PRINCIPAL = "AZURE_CLIENT_ID AZURE_CLIENT_SECRET AZURE_TENANT_ID AZURE_AUTHORITY_HOST"
# With one of these obstore finds credentials by itself.
_OTHERS = (
    "AZURE_STORAGE_TOKEN AZURE_STORAGE_CLIENT_SECRET AZURE_FEDERATED_TOKEN_FILE IDENTITY_ENDPOINT "
    "AZURE_MSI_ENDPOINT AZURE_USE_AZURE_CLI AZURE_SKIP_SIGNATURE AZURE_STORAGE_USE_EMULATOR"
)
_SAS_LIFE = timedelta(days=7, hours=-1)  # Azure allows a user's signature seven days.
_ADVICE = "the storage account's key (AZURE_STORAGE_KEY) does not expire"


def _folder() -> Path:
    return login.path_of("AZURE_CONFIG_DIR", "~/.azure")


def for_machines() -> Login | None:
    files = login.files_in(_folder(), FILES, ".azure")
    advice = "az does not tell when a login or the secret of a service principal ends"
    return Login("a login of az", {}, files, None, advice) if files else None


def _settings() -> dict[str, str]:
    """By the names of obstore's variables, which come first."""
    az = login.read_ini(_folder() / "config", "storage")
    for name in ("connection_string", *(row[1] for row in _NAMES)):
        az[name] = os.environ.get(f"AZURE_STORAGE_{name.upper()}") or az.get(name, "")
    az["key"] = os.environ.get("AZURE_STORAGE_ACCESS_KEY") or az["key"]
    connection = dict(one.split("=", 1) for one in az["connection_string"].split(";") if "=" in one)
    found = {
        name: os.environ.get(name) or connection.get(field) or az[setting]
        for name, setting, field in _NAMES
    }
    return {name: value for name, value in found.items() if value}


def _container(url: str) -> tuple[str, str]:
    """The storage account and the container."""
    container, _, host = urlsplit(url).netloc.partition("@")
    if account := host.partition(".")[0] or _settings().get(_ACCOUNT):
        return account, container
    hint = "set AZURE_STORAGE_ACCOUNT, or write abfss://CONTAINER@ACCOUNT.dfs.core.windows.net/PATH"
    raise YetoError("E_CONFIG", "the Azure storage account is not named", url, hint)


def _has_az_login() -> bool:
    return bool(shutil.which("az")) and (_folder() / "azureProfile.json").exists()


def _require_identity() -> None:
    if not (login.variables(_OTHERS) or login.runs_on("microsoft")):
        hint = "az login, or set AZURE_STORAGE_KEY"
        raise YetoError("E_CREDENTIALS", "there are no Azure credentials", "azure", hint)


def _sign(account: str, container: str, writes: bool) -> str:
    end = (datetime.now(UTC) + _SAS_LIFE).strftime("%Y-%m-%dT%H:%M:%SZ")
    command = [
        *"az storage container generate-sas --as-user --auth-mode=login --output=tsv".split(),
        f"--account-name={account}",
        f"--name={container}",
        f"--permissions={'racwdl' if writes else 'rl'}",
        f"--expiry={end}",
    ]
    ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if ran.returncode != 0:
        what = f"az cannot sign for this container: {' '.join(ran.stderr.split())[:300]}"
        hint = "az login, as a user with the role Storage Blob Data Contributor"
        raise YetoError("E_CREDENTIALS", what, f"{account}/{container}", hint)
    return ran.stdout.strip()


def _end_of(signatures: list[str]) -> float | None:
    ends = [login.seconds_of(parse_qs(one.lstrip("?")).get("se", [""])[0]) for one in signatures]
    return None if None in ends else min(end for end in ends if end is not None)


def for_stores(stores: list[Store]) -> Login:
    """Other machines have no az. They get a signature for each container instead of the login."""
    settings = _settings()
    if _KEY in settings:
        return Login("an account key", settings)
    if "AZURE_CLIENT_SECRET" in (principal := login.variables(_PRINCIPAL)):
        return Login("a service principal", settings | principal, expires=None, advice=_ADVICE)
    if _SAS in settings:
        return Login("a signature", settings, expires=_end_of([settings[_SAS]]), advice=_ADVICE)
    given = json.loads(os.environ.get(_SIGNATURES, "{}"))
    if not (given or _has_az_login()):
        _require_identity()
        return Login("this machine's identity", settings, travels=False)
    signatures: dict[str, str] = {}
    for store in sorted(stores, key=lambda store: not store.writes):
        name = "/".join(place := _container(store.url))
        signatures[name] = signatures.get(name) or given.get(name) or _sign(*place, store.writes)
    variables = settings | {_SIGNATURES: json.dumps(signatures)}
    end = _end_of(list(signatures.values()))
    return Login("a signature made with az", variables, expires=end, advice=_ADVICE)


def store_options(url: str) -> dict[str, Any]:
    """For obstore's AzureStore."""
    if login.is_on("AZURE_STORAGE_USE_EMULATOR"):
        return {}
    account, container = _container(url)
    settings = _settings() | {_ACCOUNT: account}
    options: dict[str, Any] = {name.lower(): value for name, value in settings.items()}
    if _KEY in settings or _SAS in settings or os.environ.get("AZURE_CLIENT_SECRET"):
        return options
    if signature := json.loads(os.environ.get(_SIGNATURES, "{}")).get(f"{account}/{container}"):
        return options | {"sas_key": signature}
    if _has_az_login():
        return options | {"use_azure_cli": True}
    _require_identity()
    return options
