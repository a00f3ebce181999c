# SPDX-License-Identifier: Apache-2.0
"""For `with_sdk`: launches and timers of SkyPilot against a stand-in for Google's IAM and Compute.

As on Google Cloud, a new service account is unknown at first, a policy is written only with its
current etag, and a machine may call only what its account's roles allow.
"""

import copy
import os
import time
from pathlib import Path
from types import SimpleNamespace as Is
from unittest.mock import MagicMock

import sky
from sky import provision
from sky.adaptors import gcp
from sky.provision.gcp import config as provisioner
from sky.server import plugins

CONDITIONAL = {"role": "roles/viewer", "members": ["user:a"], "condition": {"expression": "true"}}
WHERE = {"project_id": "project", "availability_zone": "zone"}


class HttpError(Exception):
    def __init__(self, status, reason):
        self.resp, self.reason = Is(status=status), reason


class Google:
    def __init__(self):
        self.policy = {"etag": 0, "bindings": [CONDITIONAL]}
        self.roles, self.accounts, self.unknown = {}, set(), set()
        self.calls, self.denied, self.is_running = [], "", True
        self.allowed = []  # To the machine that calls Compute.

    def answer(self, path, body=None, **names):
        call = path.rpartition(".")[2] if "IamPolicy" in path else path.replace(".projects", "")
        call = call.replace("zoneOperations.wait", "zoneOperations.get")
        self.calls.append(call)
        if call == self.denied or (call.startswith("compute.") and call not in self.allowed):
            raise HttpError(403, f"Permission {call} is required")
        if call == "getIamPolicy":
            policy = copy.deepcopy(self.policy)
            if body.get("options", {}).get("requestedPolicyVersion") != 3:
                policy["bindings"] = [one for one in policy["bindings"] if "condition" not in one]
            return policy
        if call == "setIamPolicy":
            return self._write(body["policy"])
        if call == "iam.roles.create":
            name = f"{names['parent']}/roles/{body['roleId']}"
            if name in self.roles or "-" in body["roleId"]:
                raise HttpError(409 if name in self.roles else 400, "the role id cannot be used")
            self.roles[name] = body["role"]["includedPermissions"]
        if call == "iam.serviceAccounts.create":
            if body["accountId"] in self.accounts:
                raise HttpError(409, "the service account already exists")
            self.accounts.add(body["accountId"])
            self.unknown.add(body["accountId"])
        if call == "compute.instances.list":
            is_listed = self.is_running or "status" not in names["filter"]
            return {"items": [{"name": "one-compute"}] * is_listed}
        self.is_running &= call != "compute.instances.stop"
        return {"name": "operation", "status": "DONE"}

    def _write(self, policy):
        if self.unknown:
            raise HttpError(400, f"Service account {self.unknown.pop()} does not exist")
        if self.policy["etag"] == 0:  # Another launch comes first.
            self.policy["etag"] = 1
        if policy["etag"] != self.policy["etag"]:
            raise HttpError(409, "There were concurrent policy changes")
        self.policy = policy | {"etag": policy["etag"] + 1}

    def permissions_of(self, email):
        own = [
            one for one in self.policy["bindings"] if f"serviceAccount:{email}" in one["members"]
        ]
        return sorted(name for one in own for name in self.roles[one["role"]])


class Resource:
    """As googleapiclient's: a call without arguments gives a collection, and another a request."""

    def __init__(self, path):
        self._path = path

    def __getattr__(self, name):
        path = f"{self._path}.{name}"

        def call(**arguments):
            request = Is(http=Is(), execute=lambda **_: google.answer(path, **arguments))
            return request if arguments else Resource(path)

        return call


def launch(name):
    """The service account that SkyPilot's provisioner would give the machine."""
    methods.sdk.launch = lambda *_, **__: provisioner._configure_iam_role(None, None, None)
    methods._launched = lambda cloud, name, node: node["serviceAccounts"][0]["email"]
    return methods._launch("gcp", name, None)


gcp.build = lambda service, *_, **__: Resource(service)
gcp.http_error_exception = lambda: HttpError
sky.GCP.get_project_id = lambda: "project"
time.sleep = lambda seconds: None
provisioner._configure_iam_role = MagicMock(
    return_value={"serviceAccounts": [{"email": "SkyPilot's"}]}
)
plugins.load_plugins(plugins.ExtensionContext(context=plugins.PluginContext.EXECUTOR))
from yeto.bridge.sky import methods  # noqa: E402 (The plugins must see the stand-ins.)
from yeto.errors import YetoError  # noqa: E402

google = Google()
result = {"without a key": launch("y-abc123-l0-a0")}
os.environ["GOOGLE_APPLICATION_CREDENTIALS"] = os.environ["KEY"]
for kind, name in (("island", "y-abc123-l0-a0"), ("head", "y-abc123-head-a0")):
    account = launch(name)
    google.calls, google.allowed = [], google.permissions_of(account)
    if google.allowed:
        if kind == "head":
            provision.stop_instances("gcp", name, WHERE)
        provision.terminate_instances("gcp", name, WHERE)
    result[kind] = {
        "account": account,
        "granted": google.allowed,
        "used": sorted(set(google.calls)),
    }
google.calls = []
launch("y-abc123-l1-a0")
result["calls of a later launch"] = google.calls
result["conditional bindings"] = google.policy["bindings"].count(CONDITIONAL)

google = Google()
google.denied = "iam.roles.create"
try:
    result["denied"] = [launch("y-abc123-l0-a0"), None]
except YetoError as error:
    result["denied"] = [error.text(), len(google.accounts) + len(google.roles)]

settings = Path(os.environ["KEY"]).with_name("sky.yaml")
settings.write_text("gcp: {remote_identity: SERVICE_ACCOUNT}")
os.environ["SKYPILOT_CONFIG"] = str(settings)
result["on request"] = launch("y-abc123-l0-a0")
