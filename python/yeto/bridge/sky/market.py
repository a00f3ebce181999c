# SPDX-License-Identifier: Apache-2.0
"""What can be rented: SkyPilot's catalogue, and quotas and placement scores of AWS."""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from sky.catalog import aws_catalog, common, gcp_catalog

from yeto.errors import YetoError

REFRESH_HOURS = 7
COLUMNS = {
    "region": "Region",
    "zone": "AvailabilityZone",
    "instance_type": "InstanceType",
    "accelerator": "AcceleratorName",
    "count": "AcceleratorCount",
    "vcpus": "vCPUs",
    "memory_gib": "MemoryGiB",
    "on_demand_usd_h": "Price",
    "spot_usd_h": "SpotPrice",
}


def table(cloud: str) -> Any:
    """The catalogue as it is published, so with the zone ids of AWS."""
    return common.read_catalog(f"{cloud}/vms.csv", REFRESH_HOURS)


def _rows(cloud: str, frame: Any) -> Iterator[tuple[Any, ...]]:
    if cloud != "gcp":
        yield from frame.reindex(columns=list(COLUMNS.values())).itertuples(index=False)
        return
    # Cards and hosts are priced apart there; this adds them, for the cheapest zone of a region.
    for found in gcp_catalog.list_accelerators(True, "^(?!tpu)", all_regions=True).values():
        for one in found:
            what = (one.instance_type, one.accelerator_name, one.accelerator_count)
            yield (one.region, "", *what, one.cpu_count, one.memory, one.price, one.spot_price)


def offers(cloud: str, frame: Any = None) -> Iterator[dict[str, Any]]:
    """The rows with whole cards, of the catalogue or of a table like it.

    A row of AWS has `opted_in` if the account is known to have its region and zone.
    """
    frame = table(cloud) if frame is None else frame
    places = aws_places(frame) if cloud == "aws" else set()
    for row in _rows(cloud, frame):
        known = [None if isinstance(cell, float) and math.isnan(cell) else cell for cell in row]
        one: dict[str, Any] = dict(zip(COLUMNS, known, strict=True))
        if one["region"] in places and (not _is_local_zone(one["zone"]) or one["zone"] in places):
            one["opted_in"] = True
        if one["instance_type"] and one["accelerator"] and (one["count"] or 0) >= 1:
            yield one | {"zone": one["zone"] or "", "count": int(one["count"])}


def aws(service: str, region: str = "us-east-1") -> Any:
    config = Config(connect_timeout=10, read_timeout=30, retries={"max_attempts": 2})
    return boto3.client(service, region_name=region, config=config)


def _is_local_zone(zone: object) -> bool:
    """An ordinary zone's id is like use1-az6, and a Local Zone's like use1-atl2-az1."""
    return isinstance(zone, str) and zone.count("-") > 1


def aws_places(frame: Any) -> set[str]:
    """The regions that the account has enabled, and the ids of its zones in those with Local Zones.

    Both calls leave out what the account has not opted in to. What cannot be asked is missing.
    """
    places: set[str] = set()
    gpus = frame[frame["AcceleratorName"].notna()]
    local = set(gpus["Region"][gpus["AvailabilityZone"].map(_is_local_zone)])
    with suppress(BotoCoreError, ClientError):
        places |= {one["RegionName"] for one in aws("ec2").describe_regions()["Regions"]}
    for region in sorted(places & local):
        with suppress(BotoCoreError, ClientError):
            zones = aws("ec2", region).describe_availability_zones()["AvailabilityZones"]
            places |= {one["ZoneId"] for one in zones if one.get("OptInStatus") != "not-opted-in"}
    return places


def aws_instances(region: str, states: list[str]) -> list[dict[str, Any]]:
    pages = aws("ec2", region).get_paginator("describe_instances")
    found = pages.paginate(Filters=[{"Name": "instance-state-name", "Values": states}])
    return list(found.search("Reservations[].Instances[]"))


def aws_zone(region: str, zone: str) -> str:
    """SkyPilot takes the name of a zone, which differs between accounts, and not its id."""
    if "-az" not in zone:
        return zone
    for one in aws("ec2", region).describe_availability_zones()["AvailabilityZones"]:
        if one["ZoneId"] == zone:
            return one["ZoneName"]
    raise YetoError("E_CLOUD_RULE", f"this account has no zone {zone}", f"aws {region}")


def vcpus_free(region: str, code: str) -> float:
    quota = aws("service-quotas", region).get_service_quota(ServiceCode="ec2", QuotaCode=code)
    free = quota["Quota"]["Value"]
    for one in aws_instances(region, ["pending", "running"]):
        kind, spot = one["InstanceType"], one.get("InstanceLifecycle") == "spot"
        if aws_catalog.get_quota_code(kind, spot) == code:
            (found,) = aws("ec2", region).describe_instance_types(InstanceTypes=[kind])[
                "InstanceTypes"
            ]
            free -= found["VCpuInfo"]["DefaultVCpus"]
    return max(free, 0)


def _score(ask: dict[str, Any]) -> int | None:
    pages = aws("ec2", ask["region"]).get_paginator("get_spot_placement_scores")
    found = pages.paginate(
        InstanceTypes=[ask["instance_type"]],
        TargetCapacity=ask["nodes"] or 1,
        RegionNames=[ask["region"]],
        SingleAvailabilityZone=True,  # as the nodes of an island are
    )
    return max(found.search("SpotPlacementScores[].Score"), default=None)


def capacity(cloud: str, ask: dict[str, Any]) -> dict[str, Any]:
    """Null for what the cloud does not tell. Asks with one `quota` draw on the same vCPUs."""
    answer: dict[str, Any] = {"score": None, "vcpus_free": None, "quota": ""}
    if cloud != "aws" or not ask["region"]:
        return answer
    with suppress(BotoCoreError, ClientError, OSError):
        code = aws_catalog.get_quota_code(ask["instance_type"], ask["spot"])
        if isinstance(code, str):
            answer["quota"] = f"{ask['region']}/{code}"
            answer["vcpus_free"] = vcpus_free(ask["region"], code)
    if ask["spot"] and answer["vcpus_free"] != 0:  # AWS gives few scores a day
        with suppress(BotoCoreError, ClientError):
            answer["score"] = _score(ask)
    return answer
