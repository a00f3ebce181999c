# SPDX-License-Identifier: Apache-2.0
"""For `yeto doctor`: what stands between good credentials and a machine. Rents nothing, starts no
server, and spends none of the few placement scores of a day."""

import os
import time
from collections import Counter
from collections.abc import Iterator
from email.utils import parsedate_to_datetime
from typing import Any, NamedTuple

from botocore.exceptions import BotoCoreError, ClientError
from sky.catalog import aws_catalog
from sky.server import common as server
from sky.server.requests.queues.mp_queue import get_queue_manager_port
from sky.utils.common_utils import is_port_available

from yeto.bridge.provider import Offer
from yeto.bridge.sky import PORT_FILE, PORTS, market, vendors
from yeto.errors import YetoError

SKEW_S_MAX = 30  # that of a node's preflight


class Finding(NamedTuple):
    check: str
    verdict: str  # ok, fixed, unknown or bad
    found: str
    next: str = ""


class Kind(NamedTuple):
    """Machines that a slot asks for; an empty text is any."""

    region: str
    instance_type: str
    accelerator: str
    cards: int
    spot: bool


def ports(fix: bool) -> Finding:
    """The server listens on one port, and its queues on another that moves with the first."""
    check = "SkyPilot ports"
    first, second = server.get_local_api_server_port(), get_queue_manager_port()
    taken = [port for port in (first, second) if not is_port_available(port)]
    if not taken:
        return Finding(check, "ok", f"{first} and {second} are free")
    if len(taken) == 2:  # never moved: one state must not get a second server
        if server.get_api_server_status().status == server.ApiServerStatus.HEALTHY:
            return Finding(check, "ok", f"the SkyPilot server is using {first} and {second}")
        return Finding(check, "bad", f"no server answers on {first}", f"lsof -i :{first}")
    pairs = ((port, 50000 + (second + port - first) % 10000) for port in PORTS)
    free = next(pair[0] for pair in pairs if all(map(is_port_available, pair)))
    found = f"{taken[0]} is in use"
    if os.environ.get("YETO_SKY_PORT"):
        return Finding(check, "bad", found, f"export YETO_SKY_PORT={free}")
    if not fix:
        return Finding(check, "bad", found, "yeto doctor --fix")
    PORT_FILE.write_text(f"{free}\n")
    return Finding(check, "fixed", f"{found}; the server will listen on {free}")


def _clock(headers: dict[str, str]) -> Finding:
    try:
        ahead_s = time.time() - parsedate_to_datetime(headers["date"]).timestamp()
    except (KeyError, ValueError):
        return Finding("clock", "unknown", "could not get the time from AWS")
    found = f"{ahead_s:+.0f} s relative to AWS"
    if abs(ahead_s) > SKEW_S_MAX:
        return Finding("clock", "bad", found, "sudo timedatectl set-ntp true")
    return Finding("clock", "ok", found)


def _regions(cloud: str, known: set[str], usable: set[str], named: set[str]) -> Finding:
    check, lacking = f"{cloud} regions", named - usable if usable else named or known
    if not lacking:
        return Finding(check, "ok", f"{len(usable)} of {len(known)} regions with GPUs can be used")
    region = min(lacking)
    if region not in known:
        return Finding(
            check, "bad", f"no GPUs in {region}", f"choose one of {' '.join(sorted(known))}"
        )
    if cloud == "aws":
        command = f"aws account enable-region --region-name {region}"
        return Finding(check, "bad", f"{region} is not enabled", command)
    command = f"set nebius.region_configs.{region}.project_id in ~/.sky/config.yaml"
    return Finding(check, "bad", f"{region} has no project", command)


def _quota(kind: Kind, count: int, offers: list[dict[str, Any]]) -> Finding:
    """Good if one region has room for all `count` machines."""
    check = f"aws quota {kind.cards}x{kind.accelerator}" + (kind.region and f"@{kind.region}")
    needs: dict[tuple[str, str], float] = {}
    for one in offers:
        if (
            (one["accelerator"], one["count"]) == (kind.accelerator, kind.cards)
            and kind.instance_type in ("", one["instance_type"])
            and one["region"].startswith(kind.region or "us-")  # as the planner does
            and one["vcpus"]
            and isinstance(code := aws_catalog.get_quota_code(one["instance_type"], kind.spot), str)
        ):
            need = count * one["vcpus"]
            needs[one["region"], code] = min(need, needs.get((one["region"], code), need))
    short = Finding(
        check, "unknown", "the catalog has no such instance type or quota in this region"
    )
    doubt, sort = None, "spot" if kind.spot else "on-demand"
    for (region, code), need in sorted(needs.items()):
        which = f"--region {region} --service-code ec2 --quota-code {code}"
        try:
            free = market.vcpus_free(region, code)
            found = f"{region}: {free:g} {sort} vCPUs are free, {need:g} are needed"
            if free >= need:
                return Finding(check, "ok", found)
            quotas = market.aws("service-quotas", region)
            limit = quotas.get_service_quota(ServiceCode="ec2", QuotaCode=code)["Quota"]["Value"]
        except (BotoCoreError, ClientError) as error:
            doubt = Finding(
                check, "unknown", str(error), f"aws service-quotas get-service-quota {which}"
            )
            continue
        more = f"request-service-quota-increase {which} --desired-value {limit - free + need:g}"
        short = Finding(check, "bad", found, f"aws service-quotas {more}")
    return doubt or short


def check_task(offer: Offer, task: Any) -> None:
    """Raises for an unknown region, zone, instance type or image, for a quota of zero, and if the
    server could not start."""
    if (found := ports(fix=False)).verdict == "bad":
        what = f"SkyPilot's server cannot start: {found.found}"
        raise YetoError("E_CLOUD_RULE", what, hint=found.next)
    task.validate()
    (wanted,) = task.resources
    where = f"{offer.cloud}/{offer.region}".rstrip("/")
    fitting = wanted.cloud.get_feasible_launchable_resources(wanted, task.num_nodes).resources_list
    if not any(one.get_valid_regions_for_launchable() for one in fitting):
        hint = "choose another region or GPU; yeto shape lists the offers"
        raise YetoError("E_CLOUD_RULE", f"{where} has no such machine", where, hint)
    if offer.region and not any(map(wanted.cloud.check_quota_available, fitting)):
        sort = "spot" if offer.spot else "on-demand"
        what = f"your quota for {sort} {fitting[0].instance_type} in {where} is zero"
        hint = "ask the cloud for a higher quota; yeto doctor --gpu FLEET prints the command"
        raise YetoError("E_QUOTA", what, where, hint)


def account(cloud: str, wanted: list[dict[str, Any]]) -> Iterator[Finding]:
    """Equal slots are added up; different ones that draw on one quota are not."""
    offers = list(market.offers(cloud))
    usable = known = {one["region"] for one in offers}
    if cloud == "aws":
        answer = market.aws("ec2").describe_regions()  # those that are enabled
        yield _clock(answer["ResponseMetadata"]["HTTPHeaders"])
        usable = known & {one["RegionName"] for one in answer["Regions"]}
    elif cloud == "nebius":
        usable = {region for region in known if vendors.nebius_project(region)}
    yield _regions(cloud, known, usable, {one["region"] for one in wanted} - {""})
    if cloud != "aws":
        yield Finding(f"{cloud} quota", "unknown", "quotas are checked only for aws")
        return
    if not wanted:
        yield Finding("aws quota", "unknown", "it depends on the fleet", "yeto doctor --gpu FLEET")
    counts: Counter[Kind] = Counter()
    for one in wanted:
        kind = Kind(
            one["region"], one["instance_type"], one["accelerator"], one["count"], one["spot"]
        )
        counts[kind] += one["nodes"]
    for kind, count in counts.items():
        yield _quota(kind, count, [one for one in offers if one["region"] in usable])
