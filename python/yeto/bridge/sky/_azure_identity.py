# SPDX-License-Identifier: Apache-2.0
"""An Azure island's timer signs in through az. It gets the machine's managed identity for that,
instead of the user's login."""

import json
from typing import Any

from sky.provision.azure import config as provisioner


def az_profile(variables: dict[str, Any]) -> str:
    """The azureProfile.json that `az login --identity` would write on the machine. It has no
    secret. `variables` are those of SkyPilot's cluster template."""
    subscription, group = variables["azure_subscription_id"], variables["resource_group"]
    cluster, _ = provisioner.get_cluster_id_and_nsg_name(group, variables["cluster_name_on_cloud"])
    # The user's own, or else the one of SkyPilot's azure-config-template.json.
    own, usual = (
        provisioner._resolve_custom_managed_identity(name, subscription, group)
        for name in (variables["remote_identity"], f"sky-{cluster}-msi")
    )
    user = {
        "name": "userAssignedIdentity",
        "type": "servicePrincipal",
        "assignedIdentityInfo": f"MSIResource-{own or usual}",
    }
    account = {
        "id": subscription,
        "name": subscription,
        "state": "Enabled",
        "isDefault": True,
        "tenantId": "",  # A managed identity has only one.
        "environmentName": "AzureCloud",
        "user": user,
    }
    return json.dumps({"subscriptions": [account]})
