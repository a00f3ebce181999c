# SPDX-License-Identifier: Apache-2.0
"""Shows SkyPilot where each cloud's credentials are, and which of them it may copy to a node."""

import hashlib
import json
import os
import posixpath
import tempfile
from pathlib import Path
from typing import Any

import sky.check
from sky.server import plugins
from sky.server.requests import payloads
from sky.utils import common_utils

from yeto.bridge import provider
from yeto.bridge.credentials import azure, gcp, machines, vendors
from yeto.bridge.sky import STATE, _azure_identity
from yeto.bridge.sky._server import PLUGIN_NAME

# The usual places, for the call `credentials`.
FILES = {
    "aws": [".aws/credentials", ".aws/config", ".aws/sso/cache/*.json"],
    "gcp": [f".config/gcloud/{name}" for name in gcp.FILES.split()],
    "azure": [f".azure/{name}" for name in azure.FILES.split()],
    "lambda": [".lambda_cloud/lambda_keys"],
    "nebius": [".nebius/NEBIUS_*.txt", ".nebius/credentials.json"],
    "runpod": [".runpod/config.toml"],
    "verda": [".verda/config.json"],
}
VARIABLES = {
    "aws": [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AWS_PROFILE",
        "AWS_CREDENTIAL_EXPIRATION",
    ],
    "verda": ["VERDA_CLIENT_ID", "VERDA_CLIENT_SECRET", "VERDA_BASE_URL"],
}
NODE_NEEDS_KEY = machines.NODE_NEEDS_KEY
# The cloud of a launch. Variables with this beginning travel with each request to the server.
CLOUD_VARIABLE = "SKYPILOT_YETO_CLOUD"
_PLACES = "SKYPILOT_YETO_PLACES"  # JSON, by cloud: the file to read for each path of SkyPilot's.
# The server outlives the command that started it, so it must be told these with each request.
_MOVERS = (
    "AWS_CONFIG_FILE AWS_SHARED_CREDENTIALS_FILE AZURE_CONFIG_DIR CLOUDSDK_CONFIG "
    "CLOUDSDK_ACTIVE_CONFIG_NAME CLOUDSDK_CORE_ACCOUNT CLOUDSDK_CORE_PROJECT GOOGLE_CLOUD_PROJECT"
)
_FILL_TEMPLATE = common_utils.fill_template


def _as_file(source: Path | str) -> str:
    if isinstance(source, Path):
        return os.path.realpath(source)
    path = STATE / "credentials" / hashlib.sha256(source.encode()).hexdigest()[:32]
    if not path.exists():
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=path.parent, delete=False) as file:
            file.write(source)
        os.replace(file.name, path)
    return str(path)


def _places() -> dict[str, dict[str, str]]:
    return dict(json.loads(os.environ.get(_PLACES, "{}")))


def _expanduser(path: Any) -> Any:
    if isinstance(path, str) and path.startswith("~/."):
        for files in _places().values():
            path = files.get(path, path)
    return _EXPANDUSER(path)


def locate(cloud: str) -> None:
    """Makes SkyPilot, here and in its server, use the credentials that this machine has now."""
    found = machines.LOGINS[cloud]() if cloud in machines.LOGINS else None
    files = {f"~/{name}": _as_file(one) for name, one in (found.files if found else {}).items()}
    if cloud == "nebius":  # SkyPilot would prefer a token to a service account.
        files.setdefault(f"~/{vendors.NEBIUS_TOKEN}", str(STATE / "credentials" / "none"))
    os.environ[_PLACES] = json.dumps(_places() | {cloud: files})


def _node_files(excluded_clouds: Any) -> dict[str, str]:
    cloud = os.environ.get(CLOUD_VARIABLE, "")
    if cloud not in NODE_NEEDS_KEY or cloud in {str(one).lower() for one in excluded_clouds or ()}:
        return {}
    return {to: path for to, path in _places().get(cloud, {}).items() if os.path.exists(path)}


def _without_azure_login(variables: dict[str, Any]) -> dict[str, Any]:
    """Only for islands: on a head node that wakes, this profile would replace the run's login."""
    files = {to: path for to, path in variables["credentials"].items() if "/.azure/" not in to}
    files["~/.azure/azureProfile.json"] = _as_file(_azure_identity.az_profile(variables))
    return variables | {"credentials": files}


def _fill_without_ssh_key(template: str, variables: dict[str, Any], output_path: str) -> None:
    """SkyPilot copies the user's private key so that a cluster's nodes can log in to each other.
    It opens all other clusters too, and neither torchrun nor Ray uses SSH."""
    name = variables.get("labels", {}).get(provider.NAME_TAG)
    if "azure_subscription_id" in variables and name and not provider.is_head(name):
        variables = _without_azure_login(variables)
    _FILL_TEMPLATE(template, variables, output_path)
    if key := variables.get("ssh_private_key"):
        file = Path(output_path).expanduser()
        lines = file.read_text("utf-8").splitlines(keepends=True)
        file.write_text("".join(one for one in lines if f'": "{key}"' not in one), "utf-8")


class KeepKeys(plugins.BasePlugin):
    """Runs in the API server. By itself SkyPilot copies the keys of all clouds to every node, and
    for most clouds it has no setting against that."""

    name = PLUGIN_NAME

    def install(self, extension_context: Any) -> None:
        sky.check.get_cloud_credential_file_mounts = _node_files
        common_utils.fill_template = _fill_without_ssh_key


# SkyPilot has fixed paths for credentials, in many places, and expands each with this function.
# The bridge and every process of the server import this module.
_EXPANDUSER, posixpath.expanduser = posixpath.expanduser, _expanduser
payloads.EXTERNAL_LOCAL_ENV_VARS.extend(_MOVERS.split())
