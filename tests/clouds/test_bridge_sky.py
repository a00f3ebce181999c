# SPDX-License-Identifier: Apache-2.0
"""The sky part of the bridge against the real SkyPilot, its API server, and moto.

Goal: requests that SkyPilot accepts, no secret on a node that does not need it, and machines that
are found and ended from anywhere. No node ever answers ssh here, so no launch comes to its end.
"""

from __future__ import annotations

import csv
import hashlib
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import boto3
import pytest
import yaml
from moto import settings
from moto.ec2.models import ec2_backends
from shared.clouds.bridge_fixtures import Bridge
from shared.clouds.sky_fixtures import ROWS, SECRET, Clouds, make_home, shared_sdk, with_sdk
from shared.paths import ROOT, SHARED
from werkzeug.serving import make_server

from yeto.bridge.credentials import azure
from yeto.bridge.credentials.login import LOGIN, RENEWED_FILE
from yeto.errors import YetoError

TAGS = {"yeto-run": "abc123", "yeto-owner": "Some.One@host", "yeto-expires": "1800000000"}
# Starts the server, tells its process id, and enables the clouds without asking them.
PREPARE = f"""
import hashlib, os, pathlib, psutil, time
from sky import global_user_state as state
from sky.backends import wheel_utils
from sky.catalog.common import get_catalog_path
user = hashlib.md5(sky.AWS.get_active_user_identity()[0].encode()).hexdigest()[:8]
zones = "AvailabilityZoneName,AvailabilityZone\\nus-east-1a,use1-az6\\n"
pathlib.Path(get_catalog_path(f"aws/az_mappings-{{user}}.csv")).write_text(zones)
# The wheel of itself that SkyPilot would build, with a registry, for the nodes.
wheel = wheel_utils.WHEEL_DIR / f"yeto-test/skypilot-{{sky.__version__}}-py3-none-any.whl"
wheel.parent.mkdir(parents=True)
wheel.touch()
os.utime(wheel, (2**32, 2**32))  # Newer than the package, where imports still add __pycache__.
wheel_utils._source_path_file(wheel.parent).write_text(wheel_utils._source_id())
config = pathlib.Path.home() / ".sky/config.yaml"
whole = config.read_text()
config.write_text("allowed_clouds: [verda]")  # so that the server's first check is short
sky.api_start()
(result,) = [one.pid for one in psutil.Process().children()]
while any(one.name == "sky.check" for one in sky.api_status()):  # its own, at every start
    time.sleep(0.2)  # polled: its end would overwrite the clouds that are set below
config.write_text(whole)
state.set_enabled_clouds({list(ROWS)}, sky.clouds.CloudCapability.COMPUTE, "default")
state.set_allowed_clouds({list(ROWS)}, "default")
"""
CLOUDS = Clouds()
slow = pytest.mark.slow(reason="starts SkyPilot's API server")


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    server = make_server("127.0.0.1", 0, CLOUDS, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(settings, "INITIAL_NO_AUTH_ACTION_COUNT", float("inf"))
        yield f"http://127.0.0.1:{server.port}"
    server.shutdown()


@pytest.fixture(scope="module")
def ec2(url: str) -> Any:
    session = boto3.Session("key", "secret", region_name="us-east-1")
    client = session.client("ec2", endpoint_url=url)
    table = client.describe_route_tables()["RouteTables"][0]["RouteTableId"]
    gate = client.create_internet_gateway()["InternetGateway"]["InternetGatewayId"]
    client.create_route(RouteTableId=table, DestinationCidrBlock="0.0.0.0/0", GatewayId=gate)
    return client


@pytest.fixture(scope="module")
def environment(url: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return make_home(tmp_path_factory.mktemp("home"), url)


@pytest.fixture(scope="module")
def bridge(environment: dict[str, str], ec2: Any) -> Iterator[Bridge]:
    server = with_sdk(environment, PREPARE)
    child = Bridge(environment, "sky")
    yield child
    os.killpg(server, signal.SIGKILL)
    child.close()


@pytest.fixture(scope="module")
def elsewhere(url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bridge]:
    """Another machine: the same account, no state, no server, no key of lambda."""
    home = tmp_path_factory.mktemp("elsewhere")
    child = Bridge(make_home(home, url), "sky")
    (home / ".lambda_cloud/lambda_keys").unlink()
    yield child
    child.close()


@pytest.fixture(scope="module")
def sdk(url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Any]]:
    """For code that needs no server. Like a head, it has no default region."""
    head = make_home(tmp_path_factory.mktemp("head"), url)
    del head["AWS_DEFAULT_REGION"]
    with shared_sdk(head) as call:
        yield call


def request(cloud: str, name: str, dry_run: bool = True, **changes: Any) -> dict[str, Any]:
    offer = dict(zip(("region", "zone", "instance_type", "accelerator"), ROWS[cloud], strict=True))
    offer |= {"cloud": cloud, "count": 1, "nodes": 1, **changes}
    return dict(name=name, offer=offer, tags=TAGS, ports=[], life_s=0, dry_run=dry_run)


def refused(bridge: Bridge, method: str, **params: Any) -> YetoError:
    with pytest.raises(YetoError) as caught:
        bridge.call(method, **params)
    return caught.value


def eventually(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 900  # SkyPilot takes over a minute on a busy machine.
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.3)  # polled: SkyPilot's server and moto tell nobody of a change


def rent_by_hand(ec2: Any, name: str, **options: str) -> list[str]:
    labels = TAGS | {"yeto-name": name, "ray-cluster-name": f"{name}-0a1b2c3d"}
    tags = [{"Key": key, "Value": value} for key, value in labels.items()]
    made = ec2.run_instances(
        ImageId="ami-12c6146b", InstanceType="g5.xlarge", MinCount=2, MaxCount=2,
        TagSpecifications=[{"ResourceType": "instance", "Tags": tags}], **options,
    )  # fmt: skip
    return [one["InstanceId"] for one in made["Instances"]]


@slow
@pytest.mark.parametrize("cloud", ROWS)
def test_dry_run_has_a_price_and_no_foreign_key(
    bridge: Bridge, environment: dict[str, str], cloud: str
) -> None:
    """S-2, V-2: in the file from which SkyPilot would provision."""
    name = f"{cloud}-abc123-l0-a1"
    usd_h = None if cloud in ("runpod", "verda") else 2  # H-3: they tell newer prices themselves
    made = bridge.call("create", **request(cloud, name))
    assert made == {"id": "", "address": "", "usd_h": usd_h}
    (path,) = Path(environment["HOME"]).rglob(f"{name}.yml*")
    text = path.read_text()
    assert SECRET not in text and f"{environment['HOME']}/.aws" not in text
    assert ("lambda_keys" in text) == (cloud == "lambda")
    assert (".runpod/config.toml" in text) == (cloud == "runpod")
    assert ("yeto-expires" in text) == (cloud in ("aws", "gcp", "azure"))


ROLES_AND_TIMER = """
import pathlib, re
from unittest.mock import MagicMock
from sky.provision import azure
from yeto.bridge.sky import _aws_roles, _gcp_roles, methods
template = pathlib.Path(azure.__file__).with_name("azure-config-template.json").read_text()
result = {
    "aws": [_aws_roles.ISLAND, _aws_roles.HEAD],
    "gcp": [_gcp_roles.ISLAND, _gcp_roles.HEAD],
    "azure": re.findall(r'roleDefinitionId": ".variables..(\\w+)', template),
}
def rsync(folder, to, **_):
    secret = methods.os.environ["VERDA_CLIENT_SECRET"]
    files = pathlib.Path(folder).iterdir()
    result["verda"] = [f"{to}/{one.name}" for one in files if secret in one.read_text()]
runner = MagicMock(rsync=rsync, run=lambda *_, **__: 0)
methods._start_verda_timer("y", MagicMock(get_command_runners=lambda: [runner]))
"""


@pytest.fixture
def all_logins(environment):
    names = [f".azure/{name}" for name in azure.FILES.split()]
    names += [".nebius/credentials.json", ".nebius/NEBIUS_TENANT_ID.txt"]
    files = [Path(environment["HOME"], name) for name in names]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        file.write_text("{}")
    yield
    for file in files:
        file.unlink()


def copied_files(environment, name):
    """What the cluster file sends to each node, apart from itself and SkyPilot's wheel."""
    (path,) = Path(environment["HOME"]).rglob(f"{name}.yml*")
    assert "PRIVATE KEY" not in path.read_text() and SECRET not in path.read_text()
    mounts = yaml.safe_load(path.read_text())["file_mounts"]
    return {to for to in mounts if not re.match(r"~/.sky/(sky_ray.yml|wheels/)", to)}


@slow
@pytest.mark.parametrize("cloud", ROWS)
def test_a_node_gets_the_secrets_that_security_md_lists(
    bridge, sdk, environment, all_logins, cloud
):
    name, nodes = f"{cloud}-abc123-l7-a1", 1 if cloud in ("runpod", "verda") else 2
    bridge.call("create", **request(cloud, name, nodes=nodes))
    found = copied_files(environment, name) | set(sdk(ROLES_AND_TIMER).get(cloud, []))
    (row,) = re.findall(rf"(?m)^\| {cloud} \|.*", (ROOT / "SECURITY.md").read_text())
    assert found == set(re.findall("`(.*?)`", row))


@slow
def test_an_azure_island_signs_in_with_its_managed_identity_and_only_a_head_as_the_user(
    bridge, environment, all_logins
):
    island, head = "id-abc123-l0-a0", "id-abc123-head-a0"
    for name in (island, head):
        bridge.call("create", **request("azure", name))
    assert copied_files(environment, island) == {"~/.azure/azureProfile.json"}
    assert "~/.azure/msal_token_cache.json" in copied_files(environment, head)
    (path,) = Path(environment["HOME"]).rglob(f"{island}.yml*")
    cluster = yaml.safe_load(path.read_text())
    profile = Path(cluster["file_mounts"]["~/.azure/azureProfile.json"]).read_text()
    (account,) = json.loads(profile)["subscriptions"]
    group = cluster["provider"]["resource_group"]
    suffix = hashlib.md5(group.encode()).hexdigest()[:4]
    assert account["user"]["assignedIdentityInfo"] == (
        f"MSIResource-/subscriptions/{cluster['provider']['subscription_id']}/resourceGroups/{group}"
        "/providers/Microsoft.ManagedIdentity/userAssignedIdentities"
        f"/sky-{cluster['cluster_name']}-{suffix}-msi"
    )


@pytest.fixture(scope="module")
def google(sdk, tmp_path_factory):
    key = tmp_path_factory.mktemp("google") / "key.json"
    key.write_text('{"type": "service_account"}')
    return sdk((SHARED / "clouds/google_double.py").read_text(), KEY=str(key))


@pytest.mark.parametrize("kind", ["island", "head"])
def test_a_gcp_machine_may_do_only_what_its_timer_needs(google, kind):
    machine = google[kind]
    assert machine["account"] == f"yeto-{kind}-v1@project.iam.gserviceaccount.com"
    assert machine["granted"] == machine["used"] and "compute.instances.delete" in machine["used"]


def test_gcp_accounts_are_set_up_once_and_keep_the_projects_other_bindings(google):
    assert google["calls of a later launch"] == ["getIamPolicy"]
    assert google["conditional bindings"] == 1


def test_skypilots_gcp_account_stays_without_a_key_or_on_request(google):
    assert google["without a key"] == google["on request"] == "SkyPilot's"


def test_a_login_that_cannot_create_the_gcp_role_is_refused_and_leaves_nothing(google):
    text, created = google["denied"]
    assert "E_CREDENTIALS" in text and "iam.roles.create" in text and created == 0


@slow
def test_a_server_that_would_still_copy_the_ssh_key_is_replaced(url, ec2, tmp_path):
    environment = make_home(tmp_path, url)
    without_plugins = "import os\ndel os.environ['SKYPILOT_SERVER_PLUGINS_CONFIG']\n"
    with_sdk(environment, without_plugins + PREPARE)
    (tmp_path / ".sky/config.yaml").write_text("allowed_clouds: [verda]")
    child = Bridge(environment, "sky")
    try:
        child.call("create", **request("verda", "y-abc123-l0-a0"))
        assert not copied_files(environment, "y-abc123-l0-a0")
    finally:
        with_sdk(environment, "sky.api_stop()")
        child.close()


HEAD_JOBS = """
import os, pathlib, subprocess, sys
from types import SimpleNamespace as Is
from unittest.mock import create_autospec
from sky.skylet import autostop_lib
from yeto.bridge.sky import STATE, methods
cloud, folder = os.environ["CLOUD"], os.environ["FOLDER"]
name = f"{cloud}-abc123-head-a0"
(STATE / ".sky/python_path").write_text(sys.executable)
handle = Is(launched_nodes=1, launched_resources=Is(accelerators=None), head_ip="new")
sky.global_user_state.get_handle_from_cluster_name = lambda name: handle
methods.sdk.get = lambda answer: answer
methods.sdk.autostop = create_autospec(methods.sdk.autostop)
methods.sdk.start = create_autospec(methods.sdk.start)
methods._server.replace_if_outdated = lambda: None
backend = methods.backends.CloudVmRayBackend
backend.get_job_status = lambda *_, **__: {}
backend.run_on_head = lambda _, handle, command, **__: (0, subprocess.getoutput(command), "")
result = []
def run(task, name):
    task.validate()
    code = subprocess.run(["bash", "-c", task.run], cwd=folder).returncode
    timer = autostop_lib.get_autostop_config()
    result.append([code, timer.autostop_idle_minutes, timer.down])
methods.sdk.exec = run
methods.start(cloud, name, "", folder)
for _ in range(2):
    result.append(methods.METHODS["wake"](cloud, name, "", {}, [])["address"])
"""


@pytest.mark.slow(reason="imports SkyPilot again")
@pytest.mark.parametrize("cloud, minutes", [("aws", 1), ("lambda", -1)])
def test_skypilots_timer_deletes_a_head_only_without_a_wake_script(sdk, tmp_path, cloud, minutes):
    """The head's jobs run here, and set SkyPilot's real timer."""
    (tmp_path / "boot.sh").write_text("mkdir run; echo 'rm \"$0\"' >run/wake.sh; exit 3")
    kept, removed, *addresses = sdk(HEAD_JOBS, CLOUD=cloud, FOLDER=str(tmp_path))
    assert (kept, removed, addresses) == ([3, minutes, False], [0, 1, True], ["new", ""])


@slow
def test_a_running_bridge_signs_with_a_newer_login(url, tmp_path):
    renewed = tmp_path / "renewed"
    keys = {"AWS_ACCESS_KEY_ID": "first", "AWS_SECRET_ACCESS_KEY": SECRET}
    child = Bridge(make_home(tmp_path, url) | keys | {RENEWED_FILE: str(renewed)}, "sky")
    with closing(child):
        for key in ("first", "second"):
            child.call("find", cloud="aws", prefix="none")
            assert f"Credential={key}/" in CLOUDS.signature
            renewed.write_text("AWS_ACCESS_KEY_ID=second\n")


@slow
def test_a_stopped_head_is_idle(elsewhere, ec2):
    machine = {"cloud": "aws", "name": "done-abc123-head-a0", "id": ""}
    head, other = rent_by_hand(ec2, machine["name"])
    ec2.terminate_instances(InstanceIds=[other])
    ec2.stop_instances(InstanceIds=[head])
    assert elsewhere.call("observe", **machine)["state"] == "idle"
    elsewhere.call("terminate", **machine)


@slow
def test_a_model_store_is_mounted_to_be_read(bridge: Bridge, environment: dict[str, str]) -> None:
    for name, volumes in (("with-abc123-l0-a0", {"/mnt/m": "fs-7"}), ("bare-abc123-l0-a0", {})):
        bridge.call("create", **request("nebius", name, volumes=volumes))
        (path,) = Path(environment["HOME"]).rglob(f"{name}.yml*")
        for word in ("filesystem_id: fs-7", "READ_ONLY", "/mnt/m"):
            assert (word in path.read_text()) == bool(volumes), word


@slow
def test_verda_is_asked_for_the_newest_cuda_that_it_boots(bridge, environment, monkeypatch):
    old, new = "ubuntu-24.04-cuda-12.8-open-docker", "24.04.cuda13.0.docker"
    boots = [old, new, "24.04.base", "24.04.cuda13.2.docker.cc", "retired-cuda-13.1-docker"]
    kinds = [{"instance_type": ROWS["verda"][2], "supported_os": boots}]
    monkeypatch.setattr(CLOUDS, "verda_market", {"types?": kinds})
    monkeypatch.setattr(CLOUDS, "verda_images", [*boots[:-1], "other-type-cuda14.0.docker"])
    for name, image in (("new-abc123-l0-a0", ""), ("own-abc123-l0-a0", "mine")):
        bridge.call("create", **request("verda", name, image=image))
        (path,) = Path(environment["HOME"]).rglob(f"{name}.yml*")
        assert f"ImageId: {image or new}\n" in path.read_text()


@slow
def test_spot_nodes_and_a_head_are_priced(bridge: Bridge) -> None:
    """H-6."""
    island = request("aws", "y-abc123-l1-a1", spot=True, nodes=3)
    assert bridge.call("create", **island)["usd_h"] == 3
    head = island | {"offer": {"cloud": "aws", "cpus": 2}, "ports": [29400]}
    assert bridge.call("create", **head)["usd_h"] == 0.1


@slow
def test_bad_requests_are_no_lack_of_stock(bridge: Bridge) -> None:
    name = "y-abc123-head-a0"
    for bad in (
        request("lambda", name, spot=True),
        request("runpod", name, nodes=2),
        request("verda", name, instance_type="", accelerator="") | {"ports": [29400]},  # no CPU
        request("aws", name, zone="use1-az99"),
        request("aws", name, instance_type="", count=8),
        request("aws", "$(name)"),
    ):
        assert refused(bridge, "create", **bad).code == "E_CLOUD_RULE", bad


@slow
def test_a_refusal_of_the_cloud_keeps_its_meaning(
    bridge: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "quota-abc123-l0-a1"
    monkeypatch.setitem(CLOUDS.refusals, "RunInstances", "VcpuLimitExceeded")
    assert refused(bridge, "create", **request("aws", name, False)).code == "E_QUOTA"
    assert "VcpuLimitExceeded" in bridge.call("log", cloud="aws", name=name, id="")["text"]


@slow
def test_a_launch_that_lost_the_race_for_a_security_group_is_repeated(bridge, monkeypatch):
    race = {"AuthorizeSecurityGroupIngress": "InvalidPermission.Duplicate"}
    monkeypatch.setattr(CLOUDS, "refusals_once", race)
    monkeypatch.setitem(CLOUDS.refusals, "RunInstances", "VcpuLimitExceeded")  # ends the next try
    order = request("aws", "race-abc123-l0-a0", False) | {"ports": [29400]}  # needs a new group
    assert refused(bridge, "create", **order).code == "E_QUOTA"
    assert not race


@slow
def test_a_launch_is_repeated_while_ec2_does_not_know_the_new_role(bridge, monkeypatch):
    monkeypatch.setattr(CLOUDS, "unknown_profiles", 5)  # As often as one launch of SkyPilot asks.
    monkeypatch.setitem(CLOUDS.refusals, "RunInstances", "VcpuLimitExceeded")  # ends the next try
    assert refused(bridge, "create", **request("aws", "new-abc123-l0-a1", False)).code == "E_QUOTA"


@slow
def test_a_spot_order_without_its_service_role_names_the_missing_right(bridge, monkeypatch):
    code = "AuthFailure.ServiceLinkedRoleCreationNotPermitted"
    monkeypatch.setitem(CLOUDS.refusals, "RunInstances", code)
    error = refused(bridge, "create", **request("aws", "spot-abc123-l0-a1", False, spot=True))
    assert "iam:CreateServiceLinkedRole" in error.hint


NEW_ROLE = """
import os
from yeto.bridge.sky import _aws_roles, market
from yeto.errors import YetoError
_aws_roles.ISLAND, _aws_roles._PROPAGATION_S = os.environ["ROLE"], 0
try:
    with _aws_roles.with_role("aws", "y-abc123-l0-a0", create=True):
        error = ""
except YetoError as refusal:
    error = refusal.what
iam = market.aws("iam")
names = [one["RoleName"] for one in iam.list_roles()["Roles"]]
names += [one["InstanceProfileName"] for one in iam.list_instance_profiles()["InstanceProfiles"]]
result = [error, names.count(os.environ["ROLE"])]
"""


def test_a_role_that_iam_does_not_know_yet_is_waited_for(sdk, monkeypatch):
    late = dict.fromkeys(["PutRolePolicy", "AddRoleToInstanceProfile"], "NoSuchEntity")
    monkeypatch.setattr(CLOUDS, "refusals_once", late)
    assert sdk(NEW_ROLE, ROLE="late") == ["", 2] and not late


@pytest.mark.parametrize(
    "action", ["PutRolePolicy", "CreateInstanceProfile", "AddRoleToInstanceProfile"]
)
def test_a_role_that_cannot_be_completed_is_deleted(sdk, monkeypatch, action):
    monkeypatch.setitem(CLOUDS.refusals, action, "AccessDenied")
    error, parts_left = sdk(NEW_ROLE, ROLE=action)
    assert "cannot set up the IAM role" in error and parts_left == 0


def test_missing_iam_rights_are_refused_before_renting_if_the_simulator_is_sure(
    elsewhere, monkeypatch
):
    on_demand, spot = (
        {"offer": request("aws", "", spot=one)["offer"], "ports": []} for one in (False, True)
    )
    right = "iam:CreateServiceLinkedRole"
    monkeypatch.setattr(CLOUDS, "denied_rights", {right: ""})
    assert elsewhere.call("check_offer", **on_demand) == {}
    assert refused(elsewhere, "check_offer", **spot).what.endswith(f"lacks {right}")
    for doubt in (
        "<MissingContextValues><member>iam:AWSServiceName</member></MissingContextValues>",
        "<OrganizationsDecisionDetail><AllowedByOrganizations>false</AllowedByOrganizations>"
        "</OrganizationsDecisionDetail>",
    ):
        CLOUDS.denied_rights[right] = doubt
        assert elsewhere.call("check_offer", **spot) == {}
    CLOUDS.denied_rights["iam:PassRole"] = ""
    assert refused(elsewhere, "check_offer", **on_demand).what.endswith("lacks iam:PassRole")
    monkeypatch.setitem(CLOUDS.refusals, "SimulatePrincipalPolicy", "AccessDenied")
    assert elsewhere.call("check_offer", **on_demand) == {}


@slow
def test_aws_needs_no_default_region_which_a_head_lacks(sdk):
    assert sdk("from yeto.bridge.sky import methods\nresult = methods.check('aws')") == {}


NOISY = """
import os, tempfile
from yeto.bridge.sky import methods
from yeto.errors import YetoError
with tempfile.TemporaryFile() as terminal:
    saved = os.dup(1)
    os.dup2(terminal.fileno(), 1)
    with methods._guarded("aws"):
        print("\\x1b[33mcolours")
        os.system("echo of a child")
    os.dup2(saved, 1)
    result = [terminal.tell()]
ended = []
methods.terminate = lambda cloud, name, id: ended.append(name)
for error, log in (
    (RuntimeError("Failed to run setup commands\\n\\x1b[31mdisk full\\x1b[0m"), ""),
    (sky.exceptions.ResourcesUnavailableError("no"), "SKYPILOT_ERROR_NO_NODES_LAUNCHED: no VPC"),
    (sky.exceptions.ResourcesUnavailableError("no"), "No image found in catalog for region x."),
    (sky.exceptions.ResourcesUnavailableError("no"), "<sky-payload>1</sky-payload>\\nsold out"),
):
    def fail(request, output_stream):
        print(log, file=output_stream)
        raise error
    methods.sdk.stream_and_get = fail
    try:
        methods._launched("aws", "y-abc123-l0-a1", "")
    except YetoError as said:
        result.append([said.code, said.what, len(ended)])
"""


def test_skypilots_own_failures_are_named_and_its_noise_is_dropped(sdk):
    printed, setup, network, image, stock = sdk(NOISY)
    assert printed == 0
    assert setup[0] == "E_SETUP" and setup[1].endswith("| disk full")
    assert setup[2] == 1, "the machine has no timer yet, so it is terminated"
    assert network[0] == "E_CLOUD_RULE" and "no VPC" in network[1]
    assert image[:2] == ["E_CLOUD_RULE", "aws reports: No image found in catalog for region x."]
    assert stock[:2] == ["E_NO_CAPACITY", "aws reports: no sold out"]


@slow
def test_a_launch_whose_bridge_died_is_found_and_ended(
    bridge: Bridge, elsewhere: Bridge, environment: dict[str, str], ec2: Any
) -> None:
    """V-1, V-4, FB-05: SkyPilot makes the instances in moto and then waits for ssh."""
    name = "half-abc123-l0-a1"
    call = {"jsonrpc": "2.0", "id": 1, "method": "create", "params": request("aws", name, False)}
    with Bridge(environment, "sky").child as child:
        try:
            assert child.stdin
            child.stdin.write(json.dumps(call).encode() + b"\n")
            child.stdin.flush()
            tagged = [{"Name": "tag:yeto-name", "Values": [name]}]  # far cheaper to poll than find
            eventually(lambda: ec2.describe_instances(Filters=tagged)["Reservations"])
            eventually(lambda: elsewhere.call("find", cloud="aws", prefix="half")["machines"])
        finally:
            child.kill()
    (found,) = bridge.call("find", cloud="aws", prefix="half")["machines"]
    assert (found["name"], found["tags"], found["usd_h"]) == (name, TAGS, 2)
    machine = {"cloud": "aws", "name": name, "id": found["id"]}
    assert elsewhere.call("observe", **machine)["state"] == "up"
    no_nodes_yet = machine | {"id": found["id"].replace(name, "other")}
    assert bridge.call("observe", **no_nodes_yet)["reason"] == "it is still being made"
    bridge.call("terminate", **machine)
    assert bridge.call("observe", **machine)["state"] == "gone"
    assert bridge.call("find", cloud="aws", prefix="half") == {"machines": []}


# What SkyPilot's timer calls on a node. There, the default security group has another name.
END_ITSELF = """
import os
from sky import provision
from sky.clouds import aws
aws.DEFAULT_SECURITY_GROUP_NAME = os.environ["DEFAULT_GROUP"]
where = {"region": "us-east-1", "security_group": {"GroupName": "its-own"}}
if "-head-" in os.environ["CLUSTER"]:
    provision.stop_instances("aws", os.environ["CLUSTER"], where)
provision.terminate_instances("aws", os.environ["CLUSTER"], where)
result = None
"""


@slow
@pytest.mark.parametrize("name", ["role-abc123-l0-a1", "role-abc123-head-a0"])
def test_an_aws_machine_may_do_only_what_its_timer_needs(bridge, sdk, environment, ec2, url, name):
    call = {"jsonrpc": "2.0", "id": 1, "method": "create", "params": request("aws", name, False)}
    tagged = [{"Name": "tag:yeto-name", "Values": [name]}]
    with Bridge(environment, "sky").child as child:
        try:
            child.stdin.write(json.dumps(call).encode() + b"\n")
            child.stdin.flush()
            eventually(lambda: ec2.describe_instances(Filters=tagged)["Reservations"])
        finally:
            child.kill()
    (machine,) = ec2.describe_instances(Filters=tagged)["Reservations"][0]["Instances"]
    bridge.call("terminate", cloud="aws", name=name, id="")
    profile = machine["IamInstanceProfile"]["Arn"]
    iam = boto3.Session("key", "secret", region_name="us-east-1").resource("iam", endpoint_url=url)
    (role,) = iam.InstanceProfile(profile.rpartition("/")[2]).roles
    assert not list(role.attached_policies.all())
    (policy,) = role.policies.all()
    rules = policy.policy_document["Statement"]
    (ending,) = [rule for rule in rules if "ec2:TerminateInstances" in rule["Action"]]
    assert fnmatchcase(profile, ending["Condition"]["ArnLike"]["ec2:InstanceProfile"])
    assert ("head" in profile) == ("head" in name), "an island cannot end a head"

    rent_by_hand(ec2, name)
    CLOUDS.actions.clear()
    sdk(END_ITSELF, CLUSTER=f"{name}-0a1b2c3d", DEFAULT_GROUP="default")
    needed = {f"ec2:{action}" for action in CLOUDS.actions if action}
    assert {action for rule in rules for action in rule["Action"]} == needed


@slow
def test_the_users_own_aws_role_is_kept(bridge, environment):
    config = Path(environment["HOME"], ".sky/config.yaml")
    before = config.read_text()
    settings = json.loads(before)
    settings["aws"]["remote_identity"] = [{"*-head-*": "mine"}]
    config.write_text(json.dumps(settings))
    child = Bridge(environment, "sky")
    try:
        for name, role in (("own-abc123-head-a0", "mine"), ("own-abc123-l0-a0", "yeto-island-v1")):
            child.call("create", **request("aws", name))
            (path,) = Path(environment["HOME"]).rglob(f"{name}.yml*")
            assert re.search(rf"IamInstanceProfile:\s+Name: {role}\n", path.read_text())
    finally:
        config.write_text(before)
        child.close()


@slow
def test_a_machine_of_a_lost_head_is_adopted_and_ended(
    bridge: Bridge, elsewhere: Bridge, ec2: Any
) -> None:
    """V-3, V-4, FB-21."""
    name = "lost-abc123-l0-a1"
    first, second = rent_by_hand(ec2, name)
    (found,) = elsewhere.call("find", cloud="aws", prefix="lost")["machines"]
    assert found["tags"] == TAGS and found["created_at"]
    assert bridge.call("create", **request("aws", name, False))["id"] == found["id"]
    machine = {"cloud": "aws", "name": name, "id": found["id"]}
    ec2.terminate_instances(InstanceIds=[first])
    assert elsewhere.call("observe", **machine)["state"] == "up"
    ec2.stop_instances(InstanceIds=[second])
    assert elsewhere.call("observe", **machine) == {"state": "unknown", "reason": "nodes: stopped"}
    for id in ("", found["id"]):
        elsewhere.call("terminate", **machine | {"id": id})
        assert elsewhere.call("observe", **machine)["state"] == "gone"
    other_account = machine | {"id": found["id"].replace("123456789012", "1")}
    assert elsewhere.call("observe", **other_account)["state"] == "unknown"


def test_an_aws_machine_is_terminated_in_a_region_without_a_default_vpc(elsewhere, url):
    ec2 = boto3.Session("key", "secret", region_name="us-west-1").client("ec2", endpoint_url=url)
    vpc = ec2.create_vpc(CidrBlock="10.1.0.0/16")["Vpc"]["VpcId"]
    subnet = ec2.create_subnet(VpcId=vpc, CidrBlock="10.1.0.0/24")["Subnet"]["SubnetId"]
    name = "vpc-abc123-l0-a0"
    ours = rent_by_hand(ec2, name, SubnetId=subnet)
    others = rent_by_hand(ec2, "vpc-abc123-l1-a0", SubnetId=subnet)
    for one in ec2_backends["123456789012"]["us-west-1"].vpcs.values():
        one.is_default = False
    group = {"GroupName": "", "ManagedBySkyPilot": False}
    where = {"region": "us-west-1", "account": "123456789012", "security_group": group}
    id = json.dumps({"cluster": f"{name}-0a1b2c3d", "where": where})
    for _ in range(2):
        elsewhere.call("terminate", cloud="aws", name=name, id=id)
    for ids, state in ((ours, "terminated"), (others, "running")):
        (found,) = ec2.describe_instances(InstanceIds=ids)["Reservations"]
        assert [one["State"]["Name"] for one in found["Instances"]] == [state] * 2


SUBNETS = """
from sky import skypilot_config
from yeto.bridge.sky import tasks
from yeto.errors import YetoError
result = []
for vpc in ({}, {"vpc_name": "mine"}, {"vpc_names": ["mine"]}):
    config = skypilot_config.to_dict()
    config["aws"] = {"subnet_names": ["private"]} | vpc
    with skypilot_config.replace_skypilot_config(config):
        try:
            result.append(tasks.rent("y", tasks.Offer("aws", "us-east-1"), {}, []).name)
        except YetoError as error:
            result.append(error.text())
"""


def test_aws_subnets_without_their_vpc_are_refused_because_the_timer_would_fail(sdk):
    refusal, *accepted = sdk(SUBNETS)
    assert "E_CLOUD_RULE" in refusal and "aws.vpc_names" in refusal and accepted == ["y", "y"]


def test_without_labels_the_name_finds_it(elsewhere: Bridge) -> None:
    """V-2, V-4."""
    hosts = ["y-abc123-head-a0-0a1b2c3d-head", "y-abc123-l0-a1-0a1b2c3d-head", "mine-0a1b2c3d-head"]
    CLOUDS.verda = [{"id": host, "hostname": host, "status": "offline"} for host in hosts]
    found = elsewhere.call("find", cloud="verda", prefix="")["machines"]
    assert [one["name"] for one in found] == ["y-abc123-head-a0", "y-abc123-l0-a1"]
    elsewhere.call("terminate", cloud="verda", name="y-abc123-head-a0", id="")
    assert [one["id"] for one in CLOUDS.verda] == hosts[1:]


@slow
def test_a_silent_cloud_is_not_an_empty_one(bridge: Bridge) -> None:
    """V-4."""
    machine = {"cloud": "lambda", "name": "y-abc123-head-a0", "id": ""}
    assert bridge.call("observe", **machine)["state"] == "unknown"
    assert refused(bridge, "terminate", **machine).code == "E_UNREACHABLE"
    assert refused(bridge, "find", cloud="lambda", prefix="").code == "E_UNREACHABLE"


@slow
def test_a_spot_order_on_verda_leaves_no_disk_and_a_refusal_has_its_reason(bridge):
    order = request("verda", "spot-abc123-l0-a0", spot=True) | {"dry_run": False}
    error = refused(bridge, "create", **order)
    assert CLOUDS.verda_orders[-1]["os_volume"]["on_spot_discontinue"] == "delete_permanently"
    assert error.code == "E_NO_CAPACITY" and error.what.endswith("No capacity available")


def test_disks_on_verda_are_found_and_deleted_only_if_they_are_ours(elsewhere, monkeypatch):
    def volume(id, name, on=None, boots=True):
        status = "attached" if on else "detached"
        return id, dict(id=id, name=name, status=status, instance_id=on, is_os_volume=boots)

    lost, live, reused = (f"y-abc123-l0-a{attempt}-0a1b2c3d-head" for attempt in range(3))
    ours = [volume("lost", lost), volume("live", live, on="i")]
    others = [
        volume("mine", "mine-0a1b2c3d-head"),
        volume("copy", f"{lost}-copy"),
        volume("data", lost, boots=False),
        volume("reused", reused, on="the user's machine"),
    ]
    monkeypatch.setattr(CLOUDS, "verda", [{"id": "i", "hostname": live, "status": "running"}])
    monkeypatch.setattr(CLOUDS, "verda_volumes", dict(ours + others))
    found = elsewhere.call("find", cloud="verda", prefix="")["machines"]
    assert [one["name"] for one in found] == ["y-abc123-l0-a0", "y-abc123-l0-a1"]
    for one in found:
        elsewhere.call("terminate", cloud="verda", name=one["name"], id=one["id"])
    assert CLOUDS.verda_volumes == dict(others) and not CLOUDS.verda


@pytest.mark.slow(reason="imports SkyPilot again")
def test_check_and_credentials_give_names_and_the_next_step(elsewhere: Bridge) -> None:
    """S-2, FB-19."""
    assert elsewhere.call("check", cloud="verda") == {}
    error = refused(elsewhere, "check", cloud="lambda")
    assert error.code == "E_CREDENTIALS" and "lambda_keys" in error.hint
    for cloud in ("gcp", "azure", "nebius"):  # Their SDKs are not installed for nothing.
        error = refused(elsewhere, "check", cloud=cloud)
        assert error.code == "E_CREDENTIALS" and LOGIN[cloud] in error.hint, error.text()
    error = refused(elsewhere, "check", cloud="runpod")  # It has a key, but pip has no index.
    assert error.code == "E_SETUP" and "skypilot[aws,lambda,runpod,verda]" in error.hint
    assert elsewhere.call("credentials", cloud="aws") == {"files": [".aws/credentials"], "env": []}


@pytest.mark.slow(reason="checks many offers")
def test_an_offer_is_checked_without_a_server(
    elsewhere: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refusal(cloud: str, ports: tuple[int, ...] = (), **changes: Any) -> str:
        offer = request(cloud, "", **changes)["offer"]
        try:
            return str(elsewhere.call("check_offer", offer=offer, ports=ports))
        except YetoError as error:
            return error.text()

    head = {"instance_type": "", "accelerator": "", "count": 0, "zone": "", "memory_gb": 8}
    assert refusal("aws") == refusal("aws", (29400,), **head) == refusal("verda") == "{}"
    for cloud, changes, words in [
        ("aws", head | {"region": "us-eats-1"}, "us-eats-1"),
        ("aws", head | {"memory_gb": 4096}, "has no such machine"),
        ("aws", {"image": "ami-00000000000000000"}, "ami-0000"),
        ("verda", {"instance_type": "", "count": 8}, "has no such machine"),
    ]:
        text = refusal(cloud, **changes)
        assert "E_CLOUD_RULE" in text and words in text, text
    monkeypatch.setattr(CLOUDS, "quota", 0)
    assert "error[E_QUOTA]: your quota for on-demand g5.xlarge" in refusal("aws")
    port = int(elsewhere.call("ports", fix=False)["findings"][0]["found"].split()[0])
    with socket.create_server(("127.0.0.1", port)):
        assert f"server cannot start: {port} is in use" in refusal("verda")


def test_doctor_reads_regions_and_quotas(
    elsewhere: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    """FB-19. The quota is 64 vCPUs, and a machine has 4."""

    def findings(cloud: str, *wanted: dict[str, Any]) -> dict[str, tuple[str, str]]:
        found = elsewhere.call("diagnose", cloud=cloud, wanted=wanted)["findings"]
        return {one["check"]: (one["verdict"], one["next"]) for one in found}

    slot = dict(region="", instance_type="", accelerator="A10G", count=1, nodes=9, spot=True)
    good = findings("aws", slot)
    assert good["aws regions"] == good["aws quota 1xA10G"] == ("ok", "")
    assert good["clock"][0] != "unknown"
    verdict, command = findings("aws", slot, slot)["aws quota 1xA10G"]
    assert verdict == "bad" and command.endswith("--quota-code L-SPOT --desired-value 72")
    assert findings("nebius", slot | {"region": "mars"}) == {
        "nebius regions": ("bad", "choose one of eu-north1"),
        "nebius quota": ("unknown", ""),
    }
    monkeypatch.setitem(CLOUDS.refusals, "DescribeInstances", "UnauthorizedOperation")
    assert findings("aws", slot)["aws quota 1xA10G"][0] == "unknown"


MOVE_PORT = """
import contextlib, importlib, os, socket
from yeto.bridge.sky import doctor
with contextlib.suppress(OSError):  # then somebody else has it
    taken = socket.create_server(("127.0.0.1", doctor.get_queue_manager_port()))
result = [doctor.ports(True)]
del os.environ["YETO_SKY_PORT"]
result += [doctor.ports(False), doctor.ports(True)]
importlib.reload(yeto.bridge.sky)
result += [os.environ["SKYPILOT_API_SERVER_LOCAL_PORT"]]
result += [doctor._clock({"date": "Wed, 01 Jan 2020 00:00:00 GMT"}).verdict]
"""


@pytest.mark.slow(reason="imports SkyPilot again")
def test_doctor_moves_the_server_off_its_second_port_and_sees_a_wrong_clock(
    url: str, tmp_path: Path
) -> None:
    """FB-19."""
    named, seen, moved, port, clock = with_sdk(make_home(tmp_path, url), MOVE_PORT)
    assert named[3].startswith("export YETO_SKY_PORT=") and seen[3] == "yeto doctor --fix"
    assert moved[1] == "fixed" and moved[2].endswith(f"listen on {port}") and clock == "bad"


@slow
def test_doctor_knows_its_own_server(bridge: Bridge) -> None:
    assert "the SkyPilot server is using" in bridge.call("ports", fix=True)["findings"][0]["found"]


OPT_IN = """
import pandas
from botocore.stub import Stubber
from yeto.bridge.sky import market
places = [("us-east-1", zone) for zone in ("use1-az6", "use1-atl2-az1", "use1-bos1-az1")]
places.append(("af-south-1", "afs1-az1"))
frame = pandas.DataFrame(places, columns=["Region", "AvailabilityZone"])
frame = frame.assign(InstanceType="p5.48xlarge", AcceleratorName="H100", AcceleratorCount=8)
ec2 = market.aws("ec2")
market.aws = lambda *where: ec2
with Stubber(ec2) as aws:
    aws.add_response("describe_regions", {"Regions": [{"RegionName": "us-east-1"}]}, {})
    zones = [{"ZoneId": "use1-bos1-az1", "OptInStatus": "opted-in"}]
    aws.add_response("describe_availability_zones", {"AvailabilityZones": zones}, {})
    aws.add_client_error("describe_regions", "UnauthorizedOperation")
    result = [[one.get("opted_in") for one in market.offers("aws", frame)] for _ in range(2)]
"""


def test_offers_say_which_regions_and_zones_the_account_has(sdk):
    known, refused = sdk(OPT_IN)
    assert known == [True, None, True, None] and refused == [None] * 4


@pytest.mark.parametrize("cloud", ROWS)
def test_offers_have_the_price_of_the_whole_node(elsewhere: Bridge, cloud: str) -> None:
    """H-3, H-5, H-6."""
    (one,) = elsewhere.call("offers", cloud=cloud)["offers"]
    assert (one["on_demand_usd_h"], one["spot_usd_h"], one["count"]) == (2, 1, 1)
    assert one["zone"] == ("" if cloud == "gcp" else ROWS[cloud][1])


def test_capacity_is_quota_less_use(
    elsewhere: Bridge, ec2: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """H-3, H-6."""
    made = rent_by_hand(ec2, "used-abc123-l0-a1")
    ask = {"region": "us-east-1", "instance_type": "g5.xlarge", "spot": True, "nodes": 2}
    assert elsewhere.call("capacity", cloud="aws", asks=[ask, ask | {"spot": False}]) == {
        "answers": [
            {"score": 7, "vcpus_free": 64, "quota": "us-east-1/L-SPOT"},
            {"score": None, "vcpus_free": 56, "quota": "us-east-1/L-DEMAND"},
        ]
    }
    ec2.terminate_instances(InstanceIds=made)
    monkeypatch.setitem(CLOUDS.refusals, "GetSpotPlacementScores", "MaxConfigLimitExceeded")
    for cloud in ("aws", "gcp"):
        assert elsewhere.call("capacity", cloud=cloud, asks=[ask])["answers"][0]["score"] is None


def test_h3_verda_tells_prices_and_stock(
    elsewhere: Bridge, monkeypatch: pytest.MonkeyPatch
) -> None:
    region, _, kind, _ = ROWS["verda"]
    ask = {"region": region, "instance_type": kind, "spot": False, "nodes": 1}
    asks = [ask, ask | {"spot": True}, ask | {"region": "FIN-01"}]
    assert "SkyPilot's catalog" in elsewhere.call("offers", cloud="verda")["note"]
    refused(elsewhere, "capacity", cloud="verda", asks=asks)  # silence is not "sold out"
    told = {
        "types?": [{"instance_type": kind, "price_per_hour": "2.5", "spot_price": "0.9"}],
        "availability?is_spot=false": [{"location_code": region, "availabilities": [kind]}],
        "availability?is_spot=true": [{"location_code": region, "availabilities": []}],
    }
    monkeypatch.setattr(CLOUDS, "verda_market", told)
    (one,) = elsewhere.call("offers", cloud="verda")["offers"]
    assert (one["on_demand_usd_h"], one["spot_usd_h"], one["source"]) == (2.5, 0.9, "Verda's API")
    answers = elsewhere.call("capacity", cloud="verda", asks=asks)["answers"]
    assert [one["score"] for one in answers] == [9, 0, 0]


def test_on_runpod_an_island_has_its_own_address_and_a_head_has_mapped_ports(sdk):
    code = """
from types import SimpleNamespace as Fields
from yeto.bridge.sky import methods
methods.provision.query_ports = lambda cloud, name, ports: {
    int(port): [Fields(host="192.0.2.9", port=int(port) + 1000)] for port in ports
}
handle = Fields(head_ip="192.0.2.1", cluster_name_on_cloud="pod")
result = [methods._address("runpod", handle, ports) for ports in ([], [29400, 29401])]
"""
    assert sdk(code) == ["192.0.2.1", "192.0.2.9:30400,192.0.2.9:30401"]


def test_a_head_on_runpod_is_ordered_only_where_no_island_may_be(sdk):
    code = """
from yeto.bridge import provider
from yeto.bridge.sky import tasks
from yeto.errors import YetoError

def zones(region, *island_zones):
    head = provider.Offer("runpod", region, memory_gb=32, island_zones=list(island_zones))
    task = tasks.rent("run-abc123-head-a0", head, {}, [29400])
    try:
        tasks.avoid_island_zones(task, head, "cpu3m-4-32")
    except YetoError as error:
        return error.code
    task.validate()
    assert all(one.ports == ["29400"] for one in task.resources)
    return [one.zone for one in task.resources]

result = [zones("", "US-CA-1"), zones("", "EU-SE-1", "US-KS-2"), zones("RO", "EU-RO-1")]
"""
    assert sdk(code) == [["US-KS-2", "EU-RO-1"], ["EU-RO-1", "US-CA-1"], "E_CLOUD_RULE"]


def test_h3_runpod_and_nebius_tell_prices_and_stock(sdk):
    found = sdk((SHARED / "clouds/vendor_doubles.py").read_text())
    assert found["runpod prices"] == [[2.4, 1, "RunPod's API"]]
    assert [one["score"] for one in found["runpod stock"]] == [9, 6, 3, 0, None]
    assert found["runpod stock"][1]["zones"] == [{"zone": "US-CA-1", "score": 6}]
    assert found["nebius billed"] == [2 * 1.25, 2 * 2.5, None], "two nodes; then no answer"
    assert found["nebius prices"] == [[1.8, 1, "Nebius's calculator"]], "one region has no project"
    assert [one["score"] for one in found["nebius stock"]] == [9, 6, 3, 0, 9, 6, None, 0, 3, None]


NEBIUS_CLUSTER = """
from contextlib import suppress
from types import SimpleNamespace as Is
from unittest.mock import MagicMock, patch
from sky.provision.nebius import utils
from yeto.bridge.sky import tasks, vendors

PLATFORM, PRESET = "gpu-h100-sxm", "8gpu-128vcpu-1600gb"

def advice(fabric, level, count):
    fresh = Is(name="DATA_STATE_FRESH")
    told = Is(availability_level=Is(name=level), data_state=fresh, available=count)
    machine = Is(platform=PLATFORM, preset=Is(name=PRESET))
    spec = Is(region="eu-north1", fabric=fabric, compute_instance=machine)
    return Is(spec=spec, status=Is(on_demand=told))

def fabric_of_order(stock):
    with (
        patch.object(vendors, "_nebius_advice", stock),
        patch.object(utils, "get_project_by_region"),
        patch.object(utils, "get_or_create_gpu_cluster", side_effect=LookupError) as create,
        tasks.with_region_settings(offer),
        suppress(LookupError),
    ):
        utils.launch("y", "head", PLATFORM, PRESET, "eu-north1", "", 100, "", True, [], "")
    return create.call_args.args[2]

offer = tasks.Offer("nebius", "eu-north1", accelerator="H100", count=8, nodes=2)
(wanted,) = tasks.rent("y", offer, {}, []).resources
wanted._try_validate_image_id()
stock = [advice("fabric-2", "HIGH", 1), advice("fabric-4", "HIGH", 5), advice("fabric-6", "LOW", 2)]
answers = (lambda: stock, MagicMock(side_effect=OSError))
result = [wanted.image_id, *map(fabric_of_order, answers)]
"""


def test_a_nebius_cluster_has_no_container_and_the_fabric_with_stock(sdk):
    assert sdk(NEBIUS_CLUSTER) == [None, "fabric-4", "fabric-2"]


RUNPOD_ORDERS = """
from unittest.mock import MagicMock, patch
from sky.adaptors import runpod
from sky.provision.runpod import utils
from sky.provision.runpod.api import commands
from yeto.bridge.sky import _runpod_cuda

order = dict(cluster_name="y", node_type="head", region="US", zone="US-CA-1", disk_size=10,
    image_name="i", ports=None, public_key="k", bid_per_gpu=1, docker_login_config=None)
with (
    patch.object(runpod, "rest_request"),
    patch.object(commands, "generate_spot_pod_deployment_mutation"),
    patch.object(runpod, "runpod", MagicMock()) as package,
    patch.object(utils, "_get_gpu_memory_gb", return_value=24),
    patch.object(_runpod_cuda, "_REQUEST") as request,
):
    _runpod_cuda.MinimumCuda().install(None)
    for kind, spot in (("1x_L4_SECURE", False), ("cpu3c-2-4", False), ("1x_L4_SECURE", True)):
        utils.launch(instance_type=kind, preemptible=spot, **order)
    bodies = [call.kwargs["json"] for call in request.call_args_list]
    result = [*bodies, package.api.graphql.run_graphql_query.call_args.args[0]]
"""


def test_runpod_orders_name_the_oldest_cuda(sdk):
    gpu, cpu, spot = sdk(RUNPOD_ORDERS)
    assert gpu["gpu"]["minCudaVersion"] == "13.0" and "minCuda" not in str(cpu)
    assert 'input: { minCudaVersion: "13.0",' in spot


LOGIN_LINE = """
from types import SimpleNamespace as Is
from unittest.mock import patch
from sky.utils.command_runner import SSHCommandRunner
from yeto.bridge.sky import methods

runners = [
    SSHCommandRunner((host, 2200), "ubuntu", sky.__file__, ssh_proxy_command="hop -W %h:%p")
    for host in ("192.0.2.1", "192.0.2.2")
]
handles = [Is(get_command_runners=lambda: runners), None]
with patch.object(methods, "_reachable", side_effect=handles):
    result = [methods.login("aws", "y-abc123-l0-a0", "", 1)["argv"] for _ in range(2)]
"""


def test_the_login_of_a_node_is_a_command_line_that_ssh_takes(sdk):
    argv, of_another_computer = sdk(LOGIN_LINE)
    settings = subprocess.check_output(["ssh", "-G", *argv[1:]], text=True).splitlines()
    assert {"hostname 192.0.2.2", "port 2200", "user ubuntu", "requesttty auto"} <= set(settings)
    assert "proxycommand hop -W %h:%p" in settings and of_another_computer == []


START = """
import os
from types import SimpleNamespace as Is
from unittest.mock import create_autospec
from yeto.bridge.sky import methods
jobs, sent = {None: None}, []
handle = Is(launched_nodes=2, launched_resources=Is(accelerators={"A10G": 1}))
sky.global_user_state.get_handle_from_cluster_name = lambda name: handle
methods.sdk.get = lambda answer: answer
methods.backends.CloudVmRayBackend.get_job_status = lambda *_, **__: jobs
methods.sdk.autostop = create_autospec(methods.sdk.autostop)
methods.sdk.exec = lambda task, name: sent.append(task)
for _ in range(2):
    methods.start("aws", "y-abc123-l0-a1", "", os.environ["FOLDER"])
    jobs = {1: sky.JobStatus.RUNNING}
sent[0].validate()
result = [task.to_yaml_config() for task in sent]
"""


def test_start_sends_one_task_without_the_ticket(
    sdk: Callable[..., Any], environment: dict[str, str], tmp_path: Path
) -> None:
    """S-2, S-4: the task is recorded, and its script run here as on the second node."""
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "boot.sh").write_text('echo "$1 $2 $(stat -c %a ticket) ${PWD#"$HOME"}"')
    (folder / "ticket").write_text(SECRET)
    (folder / "ticket").chmod(0o600)
    (task,) = sdk(START, FOLDER=str(folder))
    assert SECRET not in json.dumps(task) and task["num_nodes"] == 2
    node = {"HOME": str(tmp_path), "SKYPILOT_NODE_RANK": "1", "SKYPILOT_NODE_IPS": "one\ntwo"}
    for expected in (b"1 one 600 /.yeto/nodes/y-abc123-l0-a1\n", b""):
        command = ["bash", "-c", task["run"]]
        assert subprocess.check_output(command, cwd=folder, env=environment | node) == expected


def test_a_machine_does_not_end_itself_while_a_large_model_is_uploaded(sdk, tmp_path):
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "boot.sh").touch()
    with open(folder / "weights", "wb") as sparse:
        sparse.truncate(140 * 10**9)
    minutes = "result = [call.args[1] for call in methods.sdk.autostop.call_args_list]\n"
    during, after, _ = sdk(START + minutes, FOLDER=str(folder))
    assert during == 30 + 233 and after <= 30


DISKS = """
from yeto.bridge.sky.tasks import Offer, rent
result = []
for cloud, size in (("aws", 150), ("aws", 412), ("gcp", 412), ("nebius", 412), ("lambda", 412)):
    (wanted,) = rent("y", Offer(cloud=cloud, disk_gb=size), {}, []).resources
    wanted._try_validate_disk_tier()
    specs = wanted.cloud._get_disk_specs(wanted.disk_tier) if cloud == "aws" else {}
    result.append(specs.get("disk_throughput") or bool(wanted.disk_tier))
"""


def test_the_disk_for_full_tuning_of_8b_writes_a_snapshot_before_the_next(sdk):
    small, large, *others = sdk(DISKS)
    assert 98e9 / (large << 20) < 300 < 98e9 / (small << 20) and others == [True, True, False]


DECLARED = f"""
from yeto.bridge.sky.tasks import Feature, Offer, has_infiniband, supports
result = {{c: [one.name for one in Feature if supports(c, one)] for c in {list(ROWS)}}}
for cloud, has in result.items():
    for nodes, count in ((1, 8), (2, 1), (2, 8)) if "MULTI_NODE" in has else ():
        offer = Offer(cloud=cloud, accelerator="H100", count=count, nodes=nodes)
        has += [f"RDMA {{nodes}}x{{count}}"] if has_infiniband(offer) else []
"""


def test_our_table_of_clouds_is_what_the_sdk_declares(sdk):
    """V-6."""
    with open(ROOT / "src/yeto/fleet/catalogue/clouds.csv") as file:
        table = {row["cloud"]: row for row in csv.DictReader(file)}
    for cloud, has in sdk(DECLARED).items():
        ours = [table[cloud][column] == "yes" for column in ("several_nodes", "spot", "image")]
        # Verda takes the name of one of its own images, but no Docker image.
        image = "IMAGE_ID" in has and ("DOCKER_IMAGE" in has or cloud == "verda")
        assert ours == ["MULTI_NODE" in has, "SPOT_INSTANCE" in has, image], cloud
        assert ("AUTODOWN" in has) == ("OPEN_PORTS" in has) == (cloud != "verda")
        keeps_disk = {"STOP", "AUTOSTOP"} <= set(has) or cloud in ("runpod", "verda")
        assert (table[cloud]["head"] == "stops") == keeps_disk
        asked = [one for one in has if one.startswith("RDMA")]
        assert asked == ["RDMA 2x8"] * (table[cloud]["fast_network"] == "yes"), "FLEET 5.2"
