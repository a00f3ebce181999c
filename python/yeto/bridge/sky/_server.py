# SPDX-License-Identifier: Apache-2.0
"""SkyPilot's API server outlives an upgrade of Yeto, and keeps its release and its plugins."""

import filelock
import sky
from sky.client import sdk
from sky.server import common

from yeto.bridge.sky import STATE
from yeto.errors import YetoError

# Raise the number when servers with the earlier plugins must not launch any more.
PLUGIN_NAME = f"yeto-5-skypilot-{sky.__version__}"


def replace_if_outdated() -> None:
    """Raises YetoError rather than interrupt a launch, whose machine has no timer yet."""
    with filelock.FileLock(STATE / "server.lock"):
        common.check_server_healthy_or_start_fn()
        answer = common.make_authenticated_request("GET", "/api/plugins")
        answer.raise_for_status()
        if any(plugin.get("name") == PLUGIN_NAME for plugin in answer.json()["plugins"]):
            return
        if any(request.name == "sky.launch" for request in sdk.api_status()):
            what = "an outdated SkyPilot server is still launching a machine"
            raise YetoError("E_RATE_LIMITED", what, hint="try again when that has finished")
        sdk.api_stop()
        common.get_api_server_status_response.cache_clear()
        common.check_server_healthy_or_start_fn()
