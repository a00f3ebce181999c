# SPDX-License-Identifier: Apache-2.0
"""Nodes as the cloud itself lists them. Needs credentials, but not SkyPilot's state or server."""

import json
import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Any

import sky
from botocore.exceptions import ClientError
from sky import provision
from sky.adaptors import azure, gcp, verda
from sky.exceptions import ClusterStatusFetchingError
from sky.provision.constants import TAG_RAY_CLUSTER_NAME
from sky.provision.lambda_cloud import lambda_utils
from sky.provision.nebius import utils as nebius_utils
from sky.provision.runpod import utils as runpod_utils

from yeto.bridge.provider import NAME, NAME_TAG
from yeto.bridge.sky import _runpod_disks, market, vendors, verda_disks
from yeto.errors import YetoError

# Our name, SkyPilot's hash of the user, on nebius a random part, and the node's role.
HOST = re.compile(rf"(?P<cluster>(?P<name>{NAME})-\w+)(-[0-9a-f]{{4}})?-(head|worker)")
ENDED = ("terminated", "deleted", "discontinued")
ALIVE = (
    "up", "init", "running", "active", "booting", "provisioning", "created", "creating", "starting",
    "updating",
)  # fmt: skip
# Of SkyPilot's settings of a provider, which may hold passwords, those that say where.
WHERE = (
    "region", "availability_zone", "project_id", "subscription_id", "resource_group",
    "use_external_resource_group", "security_group", "vpc_name",
)  # fmt: skip
_DISKS: dict[str, Any] = {"runpod": _runpod_disks, "verda": verda_disks}


@dataclass(frozen=True)
class Place:
    """A cluster as SkyPilot's provisioners address it. As text it is the id of a machine."""

    cluster: str
    where: dict[str, Any]

    def id(self) -> str:
        return json.dumps(asdict(self), sort_keys=True, separators=(",", ":"))


@dataclass(frozen=True)
class Node:
    name: str
    place: Place
    created_at: int | None = None
    tags: dict[str, str] = field(default_factory=dict)
    address: str = ""  # only of a first node, and only on aws


def aws_account() -> str:
    return market.aws("sts").get_caller_identity()["Account"]


def our_tags(labels: dict[str, str]) -> dict[str, str]:
    return {k: v for k, v in labels.items() if k.startswith("yeto-") and k != NAME_TAG}


def _labelled(labels: Any, where: dict[str, Any], made: Any, address: str = "") -> Iterator[Node]:
    if NAME_TAG in labels and TAG_RAY_CLUSTER_NAME in labels:
        place = Place(labels[TAG_RAY_CLUSTER_NAME], where)
        created_at = int(made.timestamp()) if made else None
        yield Node(labels[NAME_TAG], place, created_at, our_tags(labels), address)


def _named(host: str, where: dict[str, Any]) -> Iterator[Node]:
    if found := HOST.fullmatch(host):
        yield Node(found["name"], Place(found["cluster"], where))


def _aws_region(region: str, account: str) -> Iterator[Node]:
    group = {"GroupName": "", "ManagedBySkyPilot": False}
    where = {"region": region, "account": account, "security_group": group}
    for one in market.aws_instances(region, ["pending", "running", "stopping", "stopped"]):
        labels = {tag["Key"]: tag["Value"] for tag in one.get("Tags", [])}
        address = one.get("PublicIpAddress", "") if labels.get("ray-node-type") == "head" else ""
        yield from _labelled(labels, where, one["LaunchTime"], address)


def _aws(region: str) -> Iterator[Node]:
    account, regions = aws_account(), {region}
    if not region:
        regions = {one["RegionName"] for one in market.aws("ec2").describe_regions()["Regions"]}
        regions &= set(market.table("aws")["Region"])
    denied = 0
    for one in sorted(regions):
        try:
            yield from _aws_region(one, account)
        except ClientError as error:
            denied += 1  # an organisation may close regions; nothing was rented there
            if "UnauthorizedOperation" not in str(error) or denied == len(regions):
                raise


def _gcp() -> Iterator[Node]:
    project = sky.GCP.get_project_id()
    instances = gcp.build("compute", "v1", credentials=None, cache_discovery=False).instances()
    request = instances.aggregatedList(project=project)
    while request is not None:
        page = request.execute()
        for zone, found in page.get("items", {}).items():
            where = {"project_id": project, "availability_zone": zone.removeprefix("zones/")}
            for one in found.get("instances", []):
                made = datetime.fromisoformat(one["creationTimestamp"])
                yield from _labelled(one.get("labels", {}), where, made)
        request = instances.aggregatedList_next(request, page)


def _azure() -> Iterator[Node]:
    subscription = azure.get_subscription_id()
    for one in azure.get_client("compute", subscription).virtual_machines.list_all():
        labels, group = one.tags or {}, one.id.split("/")[4].lower()
        # A group is deleted whole only if SkyPilot made it for this cluster.
        shared = group != f"{labels.get(TAG_RAY_CLUSTER_NAME)}-{one.location}".lower()
        where = {
            "subscription_id": subscription,
            "resource_group": group,
            "use_external_resource_group": shared,
        }
        yield from _labelled(labels, where, one.time_created)


def _nebius(region: str) -> Iterator[Node]:
    for one in [region] if region else sorted(set(market.table("nebius")["Region"])):
        if project := vendors.nebius_project(one):
            for instance in nebius_utils.list_instances(project).values():
                yield from _named(instance["name"], {"region": one, "project_id": project})


def _head_disks(cloud: str) -> list[dict[str, Any]]:
    return _DISKS[cloud].of_heads() if cloud in _DISKS else []


def head_disk_place(cloud: str, place: Place) -> dict[str, str] | None:
    """The region and zone of the disk that a head has left, if there is one."""
    for disk in _head_disks(cloud):
        if disk["name"] != f"{place.cluster}-head":
            continue
        if cloud == "verda":
            return {"region": disk["location"], "zone": ""}
        table, zone = market.table(cloud), disk["dataCenter"]  # Two regions may share a zone.
        return {"region": min(table[table["AvailabilityZone"] == zone]["Region"]), "zone": zone}
    return None


def _hosts(cloud: str) -> list[tuple[str, str, str]]:
    """Id, host name and state of all nodes, on the clouds that have one list for an account.

    A disk without a machine counts as a node, so a machine is not gone until its disk is.
    """
    if cloud == "lambda":
        found = lambda_utils.LambdaCloudClient().list_instances()
        rows = [(one["id"], one.get("name"), one["status"]) for one in found]
    elif cloud == "runpod":
        found = runpod_utils.list_instances()
        rows = [(key, one["name"], one["status"]) for key, one in found.items()]
    else:
        found = verda.VerdaClient().instances_get()
        rows = [(one.instance_id, one.hostname, one.status) for one in found]
        rows += [(key, name, verda_disks.STATE) for key, name in verda_disks.detached().items()]
    rows = [(key, host or "", (state or "unclear").lower()) for key, host, state in rows]
    rows = [row for row in rows if row[2] not in ENDED]
    hosts = {host for _, host, _ in rows}
    disks = [one for one in _head_disks(cloud) if one["name"] not in hosts]
    return rows + [(one["id"], one["name"], verda_disks.STATE) for one in disks]


def listed(cloud: str, region: str = "") -> list[Node]:
    """Our nodes, whoever made them. A region only saves asking the others."""
    match cloud:
        case "aws":
            return list(_aws(region))
        case "gcp":
            return list(_gcp())
        case "azure":
            return list(_azure())
        case "nebius":
            return list(_nebius(region))
    return [node for _, host, _ in _hosts(cloud) for node in _named(host, {})]


def states(cloud: str, place: Place) -> dict[str, str]:
    """By id, of each node that may still cost money."""
    if cloud in ("lambda", "runpod", "verda"):  # SkyPilot's query knows only some of their states
        hosts = (f"{place.cluster}-head", f"{place.cluster}-worker")
        return {key: state for key, host, state in _hosts(cloud) if host in hosts}
    if cloud == "nebius":  # The same here.
        project = place.where.get("project_id")
        machines = nebius_utils.list_instances(
            project or nebius_utils.get_project_by_region(place.where["region"])
        )
        return {
            key: one["status"].lower()
            for key, one in machines.items()
            if one["name"].startswith(f"{place.cluster}-")
        }
    if cloud == "aws" and place.where["account"] != aws_account():
        what = f"the machine is in another account, {place.where['account']}"
        raise YetoError("E_CREDENTIALS", what, place.cluster, "set AWS_PROFILE to that account")
    # Only on aws does "no state" mean ended; elsewhere it also stands for suspended and the like.
    try:
        found = provision.query_instances(
            cloud, place.cluster, place.cluster, place.where, non_terminated_only=cloud == "aws"
        )
    except ClusterStatusFetchingError as error:
        if "Failed to parse status" not in str(error):
            raise
        return {place.cluster: "unclear"}  # Azure has a node, in a state that SkyPilot lacks.
    return {key: state.value.lower() if state else "unclear" for key, (state, _) in found.items()}


def end(cloud: str, place: Place) -> None:
    left = states(cloud, place)
    if cloud == "verda":  # SkyPilot leaves those that are switched off
        for key in (
            key for key, state in left.items() if state not in ("deleting", verda_disks.STATE)
        ):
            verda.VerdaClient().instance_action(instance_id=key, action="delete")
    elif cloud == "aws":  # SkyPilot would first look for a VPC, and fail without a default one.
        if left:
            market.aws("ec2", place.where["region"]).terminate_instances(InstanceIds=list(left))
    # The resource group that SkyPilot made on Azure may hold an address though it has no machine.
    elif left or place.where.get("use_external_resource_group") is False:
        provision.terminate_instances(cloud, place.cluster, place.where)
    if cloud in _DISKS:
        for key, state in states(cloud, place).items():
            if state == verda_disks.STATE:
                _DISKS[cloud].delete(key)
