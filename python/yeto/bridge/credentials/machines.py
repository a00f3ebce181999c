# SPDX-License-Identifier: Apache-2.0
"""The credentials with which machines are rented and ended, by cloud."""

from collections.abc import Callable

from yeto.bridge.credentials import azure, gcp, vendors
from yeto.bridge.credentials.login import Login

# Not aws, whose answer depends on where the head is.
LOGINS: dict[str, Callable[[], Login | None]] = {
    "azure": azure.for_machines,
    "gcp": gcp.for_machines,
    "lambda": vendors.lambda_cloud,
    "modal": vendors.modal,
    "nebius": vendors.nebius,
    "runpod": vendors.runpod,
    "verda": vendors.verda,
}
# Here SkyPilot needs the key on a machine to end it. On aws and gcp the machine has a role, and on
# verda the key comes with Yeto's own timer. On azure only a head node gets it (see sky/keys.py).
NODE_NEEDS_KEY = ("azure", "lambda", "nebius", "runpod")
