# SPDX-License-Identifier: Apache-2.0
"""The calls of the part credentials: what a run's head and nodes get, and whether it is enough.

Each call takes the run as the fields of `Run`. Values of variables are secrets; notes have none.
"""

import json
import os
import re
import site
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from yeto.bridge.credentials import _renewal, aws, azure, gcp, login, machines, sky_config, vendors
from yeto.bridge.credentials.login import NEVER, Login, Store, cloud_of
from yeto.errors import YetoError

_MARGIN_S = 1800  # For the question, the teardown, and a machine's own timer.
_RENEW_S_MAX = 300
_REGION_TIMEOUT_S = 10
# Settings of stores that are not credentials, and travel with them.
_SETTINGS = {
    "aws": "AWS_SKIP_SIGNATURE AWS_SERVER_SIDE_ENCRYPTION AWS_SSE_KMS_KEY_ID AWS_REQUEST_PAYER",
    "azure": "AZURE_SKIP_SIGNATURE",
    "gcp": "GOOGLE_SKIP_SIGNATURE GOOGLE_BASE_URL",
}
_PUBLIC = {"aws": "AWS_SKIP_SIGNATURE", "gcp": "GOOGLE_SKIP_SIGNATURE"}
# The credentials among a run's `head_variables` that belong to no `Login`.
_PLAIN_KEYS = {"hub": re.compile("HF_TOKEN"), "oss": re.compile("OSS_(ACCESS|SESSION)|ALIBABA_")}
_CREDENTIAL_NAME = re.compile("(AWS|BOTO|GOOGLE|GCE|CLOUDSDK|AZURE|MODAL|OSS|ALIBABA|YETO)_")


@dataclass(frozen=True)
class Run:
    head: str  # The head's cloud, "ssh", or empty if the controller runs on this machine.
    islands: list[str]  # The clouds that nodes may be on, "ssh" among them.
    stores: list[Store]
    hours: float | None  # --max-hours
    # What the flags alone decide, by name: the Hub's token and the like.
    head_variables: dict[str, str] = field(repr=False)
    node_variables: dict[str, str] = field(repr=False)
    has_cost_limit: bool = True

    @staticmethod
    def of(fields: dict[str, Any]) -> "Run":
        stores = [Store(**one) for one in fields["stores"]]
        return replace(Run(**fields), stores=[one for one in stores if cloud_of(one.url)])

    def clouds(self) -> list[str]:
        return [cloud for cloud in self.islands if cloud != "ssh"]

    def node_stores(self) -> list[Store]:
        return [store for store in self.stores if store.on_nodes and self.islands]


@dataclass(frozen=True)
class Use:
    """A login, and what the run needs it for: the stores, or else the cloud's machines."""

    cloud: str
    login: Login
    stores: list[Store] = field(default_factory=list)


def _store_login(cloud: str, stores: list[Store], head: str | None) -> Login:
    """`head` is None for nodes."""
    if login.is_on(_PUBLIC.get(cloud, "")):
        return Login("no credentials")
    if cloud == "gcp":
        return gcp.for_stores(on_nodes=head is None)
    if cloud == "azure":
        return azure.for_stores(stores)
    if cloud == "modal":
        if found := vendors.modal():
            return found
        raise YetoError("E_CREDENTIALS", "there is no token for Modal", "modal", "modal token new")
    only_oss = all(store.url.startswith("oss:") for store in stores)
    if only_oss and login.variables("OSS_ACCESS_KEY_ID ALIBABA_CLOUD_ACCESS_KEY_ID"):
        temporary = login.variables("OSS_SESSION_TOKEN ALIBABA_CLOUD_SECURITY_TOKEN")
        return Login("keys of OSS", expires=None if temporary else NEVER)
    return aws.for_nodes() if head is None else aws.for_controller(head)


def _store_uses(run: Run, stores: list[Store], head: str | None) -> Iterator[Use]:
    for cloud in sorted(set(filter(None, (cloud_of(store.url) for store in stores)))):
        own = [store for store in stores if cloud_of(store.url) == cloud]
        try:
            yield Use(cloud, _store_login(cloud, own, head), own)
        except YetoError as error:
            # The user's own hosts may have credentials that this machine lacks.
            if error.code != "E_CREDENTIALS" or run.clouds() or run.head not in ("", "ssh"):
                raise YetoError(error.code, error.what, own[0].url, error.hint) from error
            yield Use(cloud, Login(error.what, travels=False), own)


def _rescue_uses(run: Run) -> list[Use]:
    return list(_store_uses(run, [store for store in run.stores if store.for_rescue], None))


def _machine_uses(run: Run, clouds: list[str]) -> Iterator[Use]:

    for cloud in clouds:
        found = aws.for_controller(run.head) if cloud == "aws" else machines.LOGINS[cloud]()
        yield Use(cloud, found or Login("none were found in files or variables", travels=False))


def _controller_uses(run: Run) -> list[Use]:
    stores = run.stores if run.head else run.node_stores()
    return [*_machine_uses(run, run.clouds()), *_store_uses(run, stores, run.head)]


def _variables(uses: list[Use]) -> dict[str, str]:
    out: dict[str, str] = {}
    for use in uses:
        out |= use.login.variables
        out |= login.variables(_SETTINGS.get(use.cloud, "")) if use.stores else {}
    urls = [urlsplit(store.url) for use in uses if use.cloud == "aws" for store in use.stores]
    if urls and (endpoint := aws.endpoint()):
        out["AWS_ENDPOINT_URL_S3"] = endpoint
    buckets = sorted({url.netloc for url in urls if url.scheme in ("s3", "s3a")})
    regions = {bucket: aws.bucket_region(bucket, _REGION_TIMEOUT_S) for bucket in buckets}
    if known := [f"{bucket}={region}" for bucket, region in regions.items() if region]:
        out[aws.REGIONS] = ",".join(known)
    return out


def _end(uses: list[Use]) -> float | None:
    """The first known end."""
    ends = [use.login.expires or NEVER for use in uses]
    end = min(ends, default=NEVER)
    return None if end == NEVER else end


def _head_files(run: Run, uses: list[Use]) -> dict[str, bytes]:
    """By their path below the head's home. Nothing is put into the home of a host that stays."""
    if run.head == "ssh":
        return {}
    files = {}
    for name, source in (one for use in uses for one in use.login.files.items()):
        with login.reading(source if isinstance(source, Path) else name):
            files[name] = source.read_bytes() if isinstance(source, Path) else source.encode()
    return files


def _fill_home(run: Run, uses: list[Use], home: Path) -> None:
    files = _head_files(run, uses)
    if run.head != "ssh" and (config := sky_config.for_head(run.clouds())):
        files[".sky/config.yaml"] = json.dumps(config, default=str).encode()  # JSON is YAML.
    for name, content in files.items():
        (home / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        (home / name).touch(mode=0o600)
        (home / name).write_bytes(content)


def for_head(run: dict[str, Any], home: str) -> dict[str, Any]:
    """The head's variables. The files for its home are written below the folder `home`."""
    wanted = Run.of(run)
    uses = _controller_uses(wanted)
    _fill_home(wanted, uses, Path(home))
    return {"variables": wanted.head_variables | _variables(uses)}


def for_nodes(run: dict[str, Any]) -> dict[str, Any]:
    """Called where the controller runs. If `renew_s` is not 0, call it again after that time."""
    wanted = Run.of(run)
    return _renewable(wanted.node_variables, list(_store_uses(wanted, wanted.node_stores(), None)))


def _for_rescue(run: dict[str, Any]) -> dict[str, Any]:
    """As `for_nodes`, for the upload of an orphan's work to --output."""
    wanted = Run.of(run)
    return _renewable(wanted.head_variables, _rescue_uses(wanted))


def _renewable(given: dict[str, str], uses: list[Use]) -> dict[str, Any]:
    variables, renew_s = given | _variables(uses), 0
    if short := [use.login for use in uses if use.login.renewable]:
        left_s = min(one.expires or NEVER for one in short) - time.time()
        renew_s = int(max(1, min(_RENEW_S_MAX, left_s / 4)))
    return {"variables": variables, "renew_s": renew_s}


def newer(run: dict[str, Any], history: dict[str, Any] | None) -> dict[str, Any]:
    """The credentials of this process that the run has not had; see `_renewal.newer`."""
    wanted = Run.of(run)
    try:
        uses = _controller_uses(wanted)
    except YetoError:  # This shell is not logged in.
        uses = []
    logins = {}
    for cloud in {use.cloud for use in uses}:
        own = [use for use in uses if use.cloud == cloud]
        variables = {name: value for use in own for name, value in use.login.variables.items()}
        logins[cloud] = _renewal.Held(variables, _head_files(wanted, own), _end(own))
    for name, pattern in _PLAIN_KEYS.items():
        found = {key: value for key, value in wanted.head_variables.items() if pattern.match(key)}
        logins[name] = _renewal.Held(found, {}, None)
    return _renewal.newer(logins, history)


def _utc(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _check_lifetime(run: Run, use: Use) -> None:
    """Raises YetoError for credentials that have expired, and where a machine could be left with
    nothing that can end it."""
    found, now = use.login, time.time()
    needed_until = now + 3600 * run.hours + _MARGIN_S if run.hours else NEVER
    if found.expires is not None and found.expires >= needed_until:
        return
    subject = f"your {use.cloud} credentials ({found.kind})"
    if found.expires is None:
        when = f"it is unknown when {subject} expire"
    else:
        when = (
            f"{subject} {'expire' if found.expires > now else 'expired'} at {_utc(found.expires)}"
        )
    if vendors.NEBIUS_TOKEN in found.files:
        hours = int(((found.expires or now) - now - _MARGIN_S) / 360) / 10
        token = f"nebius iam get-access-token > ~/{vendors.NEBIUS_TOKEN}"
        remedy = (
            f"add --max-hours {hours:g}" if hours > 0 else f"run {token} and add --max-hours 11"
        )
        what = f"{when}; after that nothing could terminate the machines"
        raise YetoError("E_CREDENTIALS", what, use.cloud, f"{found.advice}; or {remedy}")
    if found.expires is not None and found.expires <= now:
        raise YetoError("E_CREDENTIALS", when, use.cloud, f"log in again; {found.advice}")
    if run.head == "lambda" and run.has_cost_limit and any(one.writes for one in use.stores):
        what = f"{when}; after that the head node would keep the result, and lambda cannot stop it"
        hint = f"{found.advice}; or move it with --syncer-region, or add --max-cost none"
        raise YetoError("E_CREDENTIALS", what, use.cloud, hint.removeprefix("; "))


def _stranded_note(use: Use, places: list[str], who: str) -> str:
    """For a login that cannot travel. A machine of the same cloud has an identity of its own."""
    what = f"no {use.cloud} credentials can be given to {who} ({use.login.kind})"
    if foreign := sorted(set(places) - {use.cloud, "ssh"}):
        hint = "use the key of a service account or an access key; see docs/guide/clouds.md"
        raise YetoError("E_CREDENTIALS", f"{what}, and {foreign[0]} has none", use.cloud, hint)
    return f"{what}: the machine's own role or login will be used, which was not checked"


def _probe(
    stores: list[Store], variables: dict[str, str], home: str, dry_run: bool
) -> Iterator[tuple[Store, YetoError]]:
    """Uses each store from a process that has only these variables and this home. Gives the
    stores that fail."""
    if not stores:
        return
    kept = {name: value for name, value in os.environ.items() if not _CREDENTIAL_NAME.match(name)}
    kept |= {"HOME": home, "AWS_EC2_METADATA_DISABLED": "true"}
    kept["PYTHONUSERBASE"] = site.getuserbase()  # Packages may be installed in the real home.
    calls = [{"url": store.url, "writes": store.writes and not dry_run} for store in stores]
    requests = [{"jsonrpc": "2.0", "id": 1, "method": "probe", "params": one} for one in calls]
    answers = subprocess.check_output(
        [sys.executable, "-m", "yeto.bridge", "store"],
        input="".join(f"{json.dumps(one)}\n" for one in requests),
        env=kept | variables,
        text=True,
    )
    for store, line in zip(stores, answers.splitlines(), strict=True):
        if error := json.loads(line).get("error"):
            data = error["data"]
            yield store, YetoError(data["error"], error["message"], store.url, data["hint"])


def _access_notes(
    run: Run, uses: list[Use], variables: dict[str, str], of_head: bool, dry_run: bool
) -> Iterator[str]:
    """Raises YetoError if the head, or else the nodes, could not do their work."""
    who, places = ("the head node", [run.head]) if of_head else ("nodes", run.islands)
    for use in uses:
        if not use.login.travels:
            yield _stranded_note(use, places, who)
        elif places == ["ssh"] and use.login.files:
            yield f"an ssh head node needs its own login to {use.cloud}"
    stores = [store for use in uses if use.login.travels for store in use.stores]
    with tempfile.TemporaryDirectory() as home:
        if of_head:
            _fill_home(run, uses, Path(home))
        for store, error in _probe(stores, variables, home, dry_run):
            action = "write to" if store.writes else "read"
            if error.code != "E_UNREACHABLE" or places != ["ssh"]:
                what = f"{who} could not {action} {store.url}: {error.what}"
                raise YetoError(error.code, what, store.url, error.hint)
            # The user's own hosts may be in a network that this machine is not in.
            yield f"it is unknown whether {who} can {action} {store.url}: {error.what}"


def _rescue_notes(run: Run, dry_run: bool) -> Iterator[str]:
    try:
        uses = _rescue_uses(run)
        yield from _access_notes(run, uses, run.head_variables | _variables(uses), False, dry_run)
    except YetoError as error:
        yield f"orphaned islands could not save their result ({error.what}); use --control-store"


def check(run: dict[str, Any], dry_run: bool) -> dict[str, Any]:
    """Before anything is rented. Gives warnings, and the names of the variables that will travel.
    A dry run writes nothing into a store."""
    wanted = Run.of(run)
    uses = _controller_uses(wanted)
    # The head gets the key of its own cloud too, if it needs one to end itself.
    only_head = {wanted.head}.intersection(machines.NODE_NEEDS_KEY).difference(wanted.clouds())
    for use in (*uses, *_machine_uses(wanted, [*only_head])):
        _check_lifetime(wanted, use)
    node_uses = list(_store_uses(wanted, wanted.node_stores(), None))
    variables = wanted.node_variables | _variables(node_uses)
    notes = list(_access_notes(wanted, node_uses, variables, False, dry_run))
    if any(store.for_rescue for store in wanted.stores):
        notes += _rescue_notes(wanted, dry_run)
    if wanted.head:
        variables = wanted.head_variables | _variables(uses)
        notes += _access_notes(wanted, uses, variables, True, dry_run)
    return {"notes": list(dict.fromkeys(notes)), "names": sorted(variables)}


METHODS = {one.__name__: one for one in (check, for_head, for_nodes, newer)}
METHODS["for_rescue"] = _for_rescue
