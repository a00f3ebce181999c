# SPDX-License-Identifier: Apache-2.0
"""Where each cloud's credentials lie, and which of them SkyPilot may copy to a node."""

import os
from typing import Any

import sky.check
from sky.server import plugins
from sky.utils.registry import CLOUD_REGISTRY

from yeto.bridge import provider

LOGIN = provider.LOGIN
_GCLOUD = "*credentials.* access_tokens.db active_config configurations/* legacy_credentials/*/*"
_AZURE = "azureProfile.json clouds.config config msal_token_cache.json"
FILES = {
    "aws": [".aws/credentials", ".aws/config", ".aws/sso/cache/*.json"],
    "gcp": [f".config/gcloud/{name}" for name in _GCLOUD.split()],
    "azure": [f".azure/{name}" for name in _AZURE.split()],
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
# Here a node needs the key to end itself; on aws and gcp it has a role, on verda no timer.
NODE_NEEDS_KEY = ("azure", "lambda", "nebius", "runpod")
# The cloud of a launch. Variables with this beginning travel with each request to the server.
CLOUD_VARIABLE = "SKYPILOT_YETO_CLOUD"


def _node_files(excluded_clouds: Any) -> dict[str, str]:
    cloud = os.environ.get(CLOUD_VARIABLE)
    if cloud not in NODE_NEEDS_KEY or cloud in {str(one).lower() for one in excluded_clouds or ()}:
        return {}
    mounts = CLOUD_REGISTRY.from_str(cloud).get_credential_file_mounts()
    paths = {to: os.path.realpath(os.path.expanduser(path)) for to, path in mounts.items()}
    return {to: path for to, path in paths.items() if os.path.exists(path) and "/.aws/" not in to}


class KeepKeys(plugins.BasePlugin):
    """Runs in the API server. By itself SkyPilot copies the keys of all clouds to every node, and
    for most clouds it has no setting against that."""

    def install(self, extension_context: Any) -> None:
        sky.check.get_cloud_credential_file_mounts = _node_files
