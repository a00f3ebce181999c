# SPDX-License-Identifier: Apache-2.0
"""The service accounts of Google Cloud machines. SkyPilot's own administers all machines and
buckets of the project, but a machine needs one only for its timer, as in `_aws_roles`."""

import os
import time
from typing import Any

import sky
from sky.adaptors import gcp
from sky.provision.gcp import config as provisioner
from sky.server import plugins

from yeto.bridge import provider
from yeto.bridge.credentials import machines, sky_config
from yeto.errors import YetoError

# Each names a service account and its custom role. They are never updated.
ISLAND, HEAD = "yeto-island-v1", "yeto-head-v1"
# What `terminate_instances` and `stop_instances` of sky.provision.gcp call.
_TERMINATE = ["compute.instances.list", "compute.instances.delete", "compute.zoneOperations.get"]
_PERMISSIONS = {ISLAND: _TERMINATE, HEAD: [*_TERMINATE, "compute.instances.stop"]}
_ACCOUNT_VARIABLE = "SKYPILOT_YETO_GCP_ACCOUNT"  # It travels with each request to the server.
_WAIT_S = 120
_CONFIGURE = provisioner._configure_iam_role


def _needs_skypilots_account() -> bool:
    """Without a key to copy, machines rent islands and use buckets with their own account. Ending
    a managed instance group takes more rights too."""
    settings, login = sky_config.section("gcp"), machines.LOGINS["gcp"]()
    is_asked_for = str(settings.get("remote_identity")).upper() == "SERVICE_ACCOUNT"
    return is_asked_for or "managed_instance_group" in settings or not (login and login.travels)


def _create_unless_exists(request: Any) -> None:
    try:
        request.execute()
    except gcp.http_error_exception() as error:
        if error.resp.status != 409:
            raise


def _create(project: str, account: str, email: str) -> None:
    """Other launches may do the same at the same time, or may have stopped halfway."""
    iam = gcp.build("iam", "v1", cache_discovery=False).projects()
    projects = gcp.build("cloudresourcemanager", "v1", cache_discovery=False).projects()
    parent, role_id = f"projects/{project}", account.replace("-", "_")
    role, member = f"{parent}/roles/{role_id}", f"serviceAccount:{email}"
    with_conditions = {"options": {"requestedPolicyVersion": 3}}  # Writing must not drop them.
    policy = projects.getIamPolicy(resource=project, body=with_conditions).execute()
    if any(one["role"] == role and member in one["members"] for one in policy["bindings"]):
        return
    definition = {"roleId": role_id, "role": {"includedPermissions": _PERMISSIONS[account]}}
    _create_unless_exists(iam.roles().create(parent=parent, body=definition))
    _create_unless_exists(iam.serviceAccounts().create(name=parent, body={"accountId": account}))
    policy["bindings"].append({"role": role, "members": [member]})
    projects.setIamPolicy(resource=project, body={"policy": policy}).execute()


def choose_account(name: str, create: bool = False) -> None:
    """The next requests to SkyPilot give this machine Yeto's service account, if that is enough."""
    os.environ[_ACCOUNT_VARIABLE] = ""
    if _needs_skypilots_account():
        return
    project, account = sky.GCP.get_project_id(), HEAD if provider.is_head(name) else ISLAND
    domain = ".".join(reversed(project.split(":")))  # An old project's id is DOMAIN:NAME.
    email = os.environ[_ACCOUNT_VARIABLE] = f"{account}@{domain}.iam.gserviceaccount.com"
    end = time.monotonic() + _WAIT_S
    while create:
        try:
            return _create(project, account, email)
        except gcp.http_error_exception() as error:
            # 400: the new account is not known yet. 409: another launch has changed the policy.
            if error.resp.status not in (400, 409) or time.monotonic() > end:
                code = "E_UNREACHABLE" if error.resp.status >= 429 else "E_CREDENTIALS"
                what = f"cannot set up the service account {account}: {error.reason}"
                hint = 'see "Google Cloud and Azure identities" in docs/guide/clouds.md'
                raise YetoError(code, what, name, hint) from error
            time.sleep(2)  # Neither has a signal to wait for.


def _configure_account(config: Any, crm: Any, iam: Any) -> Any:
    if not (email := os.environ.get(_ACCOUNT_VARIABLE)):
        return _CONFIGURE(config, crm, iam)
    scopes = ["https://www.googleapis.com/auth/cloud-platform"]  # Its role sets the limits.
    return {"serviceAccounts": [{"email": email, "scopes": scopes}]}


class NarrowAccount(plugins.BasePlugin):
    """Runs in the API server. SkyPilot has no setting for a machine's service account."""

    def install(self, extension_context: Any) -> None:
        provisioner._configure_iam_role = _configure_account
