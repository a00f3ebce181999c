# SPDX-License-Identifier: Apache-2.0
"""What the parts that rent machines share: names, offers, and the codes of a cloud's refusals."""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto.errors import YetoError

NAME = r"[a-z][a-z0-9-]*-[a-z0-9]{6}-(?:l\d+|head)-a\d+"
NAME_TAG = "yeto-name"  # clouds shorten names, or do not list them
START_WAIT_S = 1800  # a machine that nobody starts ends itself; a ticket lives as long
LOG_LINES = 100
WOKEN_HEAD_GB = 8  # A new machine for the files that a head has left only serves them.
PAUSE = r"(retry.after|retry in|try again in)\W*\d[\d.]* ?[a-z]*"  # the controller keeps it

# The SDKs pass most refusals on as text only. The first row that fits counts.
WORDS = {
    "E_SETUP": r"No module named|dependencies are not installed|pip install|tools are not install",
    "E_CREDENTIALS": r"AuthFailure|Unauthori[sz]ed|Unauthenticated|AccessDenied|ExpiredToken"
    r"|InvalidClientTokenId|PERMISSION_DENIED|AuthorizationFailed|CloudUserIdentity|NoCloudAccess"
    r"|(no|invalid|locate) ?(cloud)? ?credentials|(credentials|configuration) not found"
    r"|invalid.api.key",
    "E_QUOTA": r"no quota|quota.{0,60}exceed|exceed.{0,60}quota|(Vcpu|Instance)LimitExceeded"
    r"|MaxSpotInstanceCountExceeded|(spend|billing|concurrency) limit",
    "E_NO_CAPACITY": r"insufficient.{0,12}capacity|RESOURCE_POOL_EXHAUSTED|AllocationFailed",
    "E_RATE_LIMITED": r"RequestLimitExceeded|Throttl|rate.?limit|too many requests",
    "E_CLOUD_RULE": r"InvalidParameter|InvalidAMIID|not supported by|Catalog does not contain"
    r"|No image found|SKYPILOT_ERROR_NO_NODES_LAUNCHED",  # the last: no usable VPC or subnet
    "E_UNREACHABLE": r"ConnectionError|could not connect|connection (refused|reset)|your network",
    "E_TIMEOUT": r"Timeout(Error|Expired)|timed out",
}


@dataclass(frozen=True)
class Offer:
    """What is to be rented. An empty text or 0 leaves the choice to the cloud."""

    cloud: str
    region: str = ""
    zone: str = ""
    instance_type: str = ""
    accelerator: str = ""
    count: int = 0
    nodes: int = 0
    spot: bool = False
    image: str = ""
    disk_gb: int = 0
    cpus: float = 0
    memory_gb: float = 0
    exact: bool = False
    island_zones: list[str] = field(default_factory=list)  # Of a head node on RunPod.
    volumes: dict[str, str] = field(default_factory=dict)  # by the path to read them at


def plain(text: str) -> str:
    """Without a terminal's colours, and without the lines that drive SkyPilot's spinner."""
    return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]|<sky-payload.*?</sky-payload>\n?", "", text)


def last_lines(text: str) -> str:
    return "\n".join(plain(text).splitlines()[-LOG_LINES:])


def refusal(text: str, otherwise: str) -> tuple[str, str]:
    """The code that an SDK's text stands for, and the line that says so."""
    text = plain(text)
    for code, words in WORDS.items():
        for line in text.splitlines():
            if re.search(words, line, re.IGNORECASE):
                said = line.strip()[:400]
                pause = re.search(PAUSE, text, re.IGNORECASE) if code == "E_RATE_LIMITED" else None
                return code, f"{said} ({pause[0]})" if pause and pause[0] not in said else said
    return otherwise, " ".join(text.split())[:400]


def is_ours(name: str, prefix: str = "") -> bool:
    return name.startswith(prefix) and re.fullmatch(NAME, name) is not None


def is_head(name: str) -> bool:
    return re.search(r"-head-a\d+$", name) is not None


def is_head_host(host: str) -> bool:
    """For the name that SkyPilot gives a head node's machine: ours, a hash of the user, a role."""
    found = re.fullmatch(rf"({NAME})-\w+-head", host)
    return found is not None and is_head(found[1])


def mapped_address(endpoints: Iterable[tuple[str, int]]) -> str:
    """A head's address on a cloud that maps ports, as `head_endpoints` in settings.h reads it."""
    return ",".join(f"{host}:{port}" for host, port in endpoints)


def check_name(name: str) -> None:
    """Another name would never be found again; one of ours is also safe in a shell and a path."""
    if not is_ours(name) or len(name) > 50:
        hint = (
            "use PREFIX-RUN-lISLAND-aATTEMPT (head instead of lISLAND for the head node), "
            "in lower case, at most 50 characters"
        )
        raise YetoError("E_CLOUD_RULE", "the machine name is invalid", name, hint)


def boot_folder(folder: str) -> Path:
    if not Path(folder, "boot.sh").is_file():
        raise YetoError("E_CLOUD_RULE", "the folder has no boot.sh", folder)
    return Path(folder).resolve()


def present(patterns: Iterable[str], variables: Iterable[str]) -> dict[str, Any]:
    """The files below $HOME and the variables that exist: names, never values."""
    home = Path.home()
    files = {path for pattern in patterns for path in home.glob(pattern) if path.is_file()}
    return {
        "files": sorted(str(path.relative_to(home)) for path in files),
        "env": [name for name in variables if os.environ.get(name)],
    }
