# SPDX-License-Identifier: Apache-2.0
"""Verda keeps, and bills, the disk of a machine that is gone. SkyPilot knows nothing of these."""

from typing import Any

from sky.adaptors import verda
from sky.server import plugins

_TIMEOUT_S = 30
STATE = "only its disk is left"


def detached() -> dict[str, str]:
    """By id, the names of the boot disks without a machine. SkyPilot names one after its host."""
    return {
        one["id"]: one["name"]
        for one in verda._HTTPClient().get("/volumes", timeout=_TIMEOUT_S).json()
        if one["is_os_volume"] and one["status"] == "detached"
    }


def delete(id: str) -> None:
    verda._HTTPClient().delete(f"/volumes/{id}", {"is_permanent": True}, timeout=_TIMEOUT_S)


class DeleteOnPreemption(plugins.BasePlugin):
    """Runs in the API server. SkyPilot has no setting for this field of an order."""

    def install(self, extension_context: Any) -> None:
        create = verda.VerdaClient.instance_create

        def instance_create(client: Any, payload: dict[str, Any]) -> Any:
            if payload["is_spot"]:
                payload["os_volume"]["on_spot_discontinue"] = "delete_permanently"
            return create(client, payload)

        verda.VerdaClient.instance_create = instance_create
