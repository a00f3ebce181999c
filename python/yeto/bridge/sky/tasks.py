# SPDX-License-Identifier: Apache-2.0
"""The two tasks of a cluster: one that only rents it, one that runs boot.sh on it."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import sky
from sky import catalog, skypilot_config
from sky.clouds import CloudImplementationFeatures as Feature
from sky.utils.registry import CLOUD_REGISTRY

from yeto.bridge.provider import LOG_LINES, NAME_TAG, START_WAIT_S, Offer
from yeto.bridge.sky import market, vendors
from yeto.errors import YetoError

LABELLED = ("aws", "gcp", "azure")
FAST_DISK = ("aws", "gcp", "nebius")
# A disk is sized for the weights and three snapshots. From this size on, SkyPilot's default tier
# (218 MiB/s on AWS) needs over half of the five minutes between snapshots to write one.
FAST_DISK_GB = 220
_HEAD_USD_H_PER_GB_MAX = 0.0125
LAMBDA_NAME_MAX = 48  # SkyPilot shortens longer ones, and no label there holds the whole
BOOT_JOB = "yeto-boot"
TAIL_COMMAND = f"tail -qn {LOG_LINES} ~/sky_logs/*{BOOT_JOB}/run.log"
# Begins in SkyPilot's copy of the folder. SkyPilot has put uv into ~/.local/bin.
BOOT = """set -e
home="$HOME/.yeto/nodes/{name}"
[ ! -e "$home" ] || exit 0
mkdir -p -m 700 "$home"
find . -mindepth 1 -maxdepth 1 -exec mv -t "$home" {{}} +
cd "$home"
echo $$ >pid.new && mv pid.new pid
if [ -e run-key.pub ]; then
  mkdir -p -m 700 "$HOME/.ssh"
  entry="restrict,command=\\"sh '$home/run-key.sh'\\" $(cat run-key.pub)"
  (umask 077; printf '\\n%s\\n' "$entry" >>"$HOME/.ssh/authorized_keys")
fi
export PATH="$PATH:$HOME/.local/bin"
sh boot.sh "$SKYPILOT_NODE_RANK" "$(echo "$SKYPILOT_NODE_IPS" | head -n 1)"
"""


def supports(cloud: str, feature: Any, cards: dict[str, int] | None = None) -> bool:
    try:
        sdk = CLOUD_REGISTRY.from_str(cloud)
        sdk.check_features_are_supported(sky.Resources(infra=cloud, accelerators=cards), {feature})
    except sky.exceptions.NotSupportedError:
        return False
    return True


def _labels(cloud: str, tags: dict[str, str]) -> dict[str, str] | None:
    if cloud == "gcp":
        return {key: re.sub(r"[^a-z0-9_-]", "_", text.lower())[:63] for key, text in tags.items()}
    return tags if cloud in LABELLED else None


def has_infiniband(offer: Offer) -> bool:
    """As fast_network of clouds.csv. On aws, a node with a public address gets one EFA device of
    many. SkyPilot's network tier gives an image of the user's the devices, but without one it
    would choose a container of its own. A fabric alone is enough for the usual disk image."""
    cards = {offer.accelerator: offer.count or 1} if offer.accelerator else None
    is_cluster = offer.cloud == "nebius" and offer.nodes > 1
    return is_cluster and supports(offer.cloud, Feature.CUSTOM_NETWORK_TIER, cards)


def _check_aws_network(region: str) -> None:
    """A machine's timer looks for the default VPC unless one is named, and fails in any other."""

    def setting(key: str) -> Any:
        return skypilot_config.get_effective_region_config("aws", (key,), region or None)

    if setting("subnet_names") and not (setting("vpc_name") or setting("vpc_names")):
        what = "with aws.subnet_names but no VPC name, a machine could not terminate itself"
        hint = "add the Name tag of the subnets' VPC as aws.vpc_names"
        raise YetoError("E_CLOUD_RULE", what, "~/.sky/config.yaml", hint)


def rent(name: str, offer: Offer, tags: dict[str, str], ports: list[int]) -> Any:
    cloud = offer.cloud
    usd_h_max = None
    if cloud == "verda" and ports:  # Only a head node has any.
        ports = []  # Verda has no firewall in front of a machine.
        if not offer.instance_type:  # Without a CPU machine in stock, SkyPilot takes any GPU.
            usd_h_max = _HEAD_USD_H_PER_GB_MAX * max(offer.memory_gb, 32)
    for broken, what in (
        (offer.nodes > 1 and not supports(cloud, Feature.MULTI_NODE), "multi-node islands"),
        (offer.spot and not supports(cloud, Feature.SPOT_INSTANCE), "spot instances"),
        (ports and not supports(cloud, Feature.OPEN_PORTS), "opening ports"),
        (cloud == "lambda" and len(name) > LAMBDA_NAME_MAX, "machine names this long"),
    ):
        if broken:
            raise YetoError("E_CLOUD_RULE", f"{cloud} does not support {what}", name)
    zone = offer.zone
    if cloud == "aws":
        _check_aws_network(offer.region)
        zone = market.aws_zone(offer.region, offer.zone)
    autodown = {"idle_minutes": START_WAIT_S // 60, "down": True, "wait_for": "jobs"}
    cards = {offer.accelerator: offer.count or 1} if offer.accelerator else None
    resources = sky.Resources(
        infra=f"{cloud}/{offer.region or '*'}/{zone or '*'}",
        instance_type=offer.instance_type or None,
        accelerators=cards,
        network_tier="best" if has_infiniband(offer) and offer.image else None,
        cpus=f"{offer.cpus:g}+" if offer.cpus else None,
        memory=f"{offer.memory_gb:g}+" if offer.memory_gb else None,
        use_spot=offer.spot,
        max_hourly_cost=usd_h_max,
        image_id=offer.image or None,
        disk_size=int(offer.disk_gb) or None,
        disk_tier="high" if cloud in FAST_DISK and offer.disk_gb >= FAST_DISK_GB else None,
        ports=[str(port) for port in ports] or None,
        labels=_labels(cloud, tags | {NAME_TAG: name}),
        autostop=autodown if supports(cloud, Feature.AUTODOWN) else None,
    )
    return sky.Task(name, num_nodes=offer.nodes or 1).set_resources(resources)


def avoid_island_zones(task: Any, head: Offer, instance_type: str) -> None:
    """A RunPod pod cannot connect to the mapped ports of a pod in its own data center. So the head
    node is ordered in each of the others in turn, beginning on the first island's continent."""
    regions = catalog.get_region_zones_for_instance_type(instance_type, False, head.cloud)
    region_of = {
        zone.name: region.name
        for region in regions
        for zone in region.zones
        if zone.name not in head.island_zones and head.region in ("", region.name)
    }
    if not region_of:
        what = "an island could not reach a head node in its own data center, and there is no other"
        hint = "remove the region from --syncer-region, or name the islands' data center in --gpu"
        raise YetoError("E_CLOUD_RULE", what, f"{head.cloud}/{head.region}", hint)
    zones = sorted(region_of, key=lambda zone: zone[:2] != head.island_zones[0][:2])
    (anywhere,) = task.resources
    task.set_resources(
        [
            anywhere.copy(infra=None, region=region_of[one], zone=one, instance_type=instance_type)
            for one in zones
        ]
    )


@contextmanager
def with_region_settings(offer: Offer) -> Iterator[None]:
    """File systems and fabrics of Nebius are settings of a region, and no part of a task."""
    config = skypilot_config.to_dict()
    for region, fabric in vendors.nebius_fabrics(offer).items() if has_infiniband(offer) else ():
        key = ("nebius", "region_configs", region, "fabric")
        config.set_nested(key, config.get_nested(key, None) or fabric)
    if offer.volumes:
        if not offer.region:
            raise YetoError(
                "E_CLOUD_RULE",
                "a file system belongs to one region, but no region was given",
                hint="add the region after @ in --gpu",
            )
        systems = [
            {"filesystem_id": id, "mount_path": path, "attach_mode": "READ_ONLY"}
            for path, id in offer.volumes.items()
        ]
        config.set_nested(("nebius", "region_configs", offer.region, "filesystems"), systems)
    with skypilot_config.replace_skypilot_config(config):
        yield


def boot(name: str, folder: Path, nodes: int, cards: dict[str, int] | None) -> Any:
    """A job sees only the cards that it asks for. While it runs the cluster is not idle."""
    task = sky.Task(BOOT_JOB, run=BOOT.format(name=name), workdir=str(folder), num_nodes=nodes)
    return task.set_resources(sky.Resources(accelerators=cards))
