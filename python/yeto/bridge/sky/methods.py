# SPDX-License-Identifier: Apache-2.0
"""The calls of the part sky. One machine is one cluster; an empty id means: look for the name."""

import importlib
import json
import os
import re
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import sky
from sky import backends, exceptions, global_user_state, provision
from sky.adaptors import verda
from sky.client import sdk
from sky.clouds.cloud import CloudCapability
from sky.skylet.autostop_lib import AutostopWaitFor
from sky.utils.command_runner import SshMode
from sky.utils.dag_utils import convert_entrypoint_to_dag
from sky.utils.registry import CLOUD_REGISTRY

from yeto.bridge import provider
from yeto.bridge.credentials import aws
from yeto.bridge.credentials.login import LOGIN
from yeto.bridge.sky import (
    STATE,
    _aws_roles,
    _gcp_roles,
    _head,
    _run_key,
    _server,
    _verda_timer,
    doctor,
    keys,
    market,
    nodes,
    tasks,
    vendors,
    verda_disks,
)
from yeto.errors import YetoError

IDLE_MINUTES = 5  # from the end of boot.sh to the end of the machine
_SLOW_BYTES_PER_MINUTE = 600_000_000
PACKAGES = {"gcp": "googleapiclient", "azure": "azure.mgmt", "nebius": "nebius", "runpod": "runpod"}
BAD_REQUEST = ValueError | exceptions.NotSupportedError | exceptions.ResourcesUnavailableError

# How SkyPilot logs a refusal of Verda, which has two lines, and of RunPod, Lambda or Nebius.
PROVISIONER_ERROR = r"(?:during instance launch|run_instances error): (.+)(?:\n.*( message: .*))?"
SETUP_FAILED = "Failed to (run setup commands|start (ray|skylet))"
# Launches that start together race to create what they share, such as a security group or a role.
LOST_RACE = r"(?i)\.Duplicate\b|already ?exists|InstanceSessionsPerInstanceProfile"
RACE_RETRIES = 3
_ROLE_PAUSE_S = 5
_NO_SPOT_PODS = r"(?i)(cannot query|unknown) (field|type) \W*PodRentInterruptable"
_RUN_TIMER = "flock -n lock python3 timer.py settings.json >>log 2>&1 </dev/null"
# After a reboot no job runs, and the number in its pid file may be another process's.
_START_TIMER = f"""cd ~/.yeto-timer && python3 -c 'import timer' && setsid -f {_RUN_TIMER} || exit 1
echo '@reboot cd ~/.yeto-timer && rm -f ~/.yeto/nodes/*/pid && {_RUN_TIMER}' | crontab - || true
"""
# What SkyPilot adds to a job's output: a prefix for each line, and its own first and last lines.
JOB_NOISE = (
    r"^\([^)\n]*pid=\d+[^)\n]*\) |^(.*INFO worker.py|\W*Waiting for task resources|\W*Job started"
    r"|ERROR: Job \d+ failed).*\n?"
)


@contextmanager
def _silenced() -> Iterator[None]:
    """SkyPilot prints colours and spinners to stdout, which in a bridge leads to the terminal."""
    sys.stdout.flush()
    with open(os.dup(1), "wb") as saved, open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
        try:
            yield
        finally:
            sys.stdout.flush()
            os.dup2(saved.fileno(), 1)


def _refused(cloud: str, where: str, text: str, otherwise: str) -> YetoError:
    if cloud == "runpod" and re.search(_NO_SPOT_PODS, text):
        what = "runpod no longer takes orders for spot pods"
        return YetoError("E_CLOUD_RULE", what, where, "remove --spot, or the option spot in --gpu")
    if "ServiceLinkedRoleCreationNotPermitted" in text:
        what = f"spot machines need the role {_aws_roles.SPOT_ROLE}, which your login cannot create"
        hint = "allow iam:CreateServiceLinkedRole, or add --on-demand"
        return YetoError("E_CLOUD_RULE", what, where, hint)
    code, line = provider.refusal(text, otherwise)
    hints = {
        "E_CREDENTIALS": LOGIN[cloud],
        "E_SETUP": f"yeto-sky check {cloud}",
        "E_QUOTA": "ask the cloud for a higher quota, or choose another region",
    }
    return YetoError(code, f"{cloud} reports: {line}", where, hints.get(code, ""))


@contextmanager
def _guarded(cloud: str, name: str | None = None) -> Iterator[None]:
    if cloud not in LOGIN:
        raise YetoError("E_CLOUD_RULE", "this cloud is not supported", cloud, ", ".join(LOGIN))
    if name is not None:
        provider.check_name(name)
    try:
        keys.locate(cloud)
        # SkyPilot asks STS without a region, and a head has no ~/.aws/config. Set for every cloud,
        # because the first call starts the server that all of them use.
        with suppress(YetoError):
            os.environ.setdefault("AWS_DEFAULT_REGION", aws.default_region())
        with _silenced():
            yield
    except YetoError:
        raise
    except Exception as error:  # seven SDKs with no class in common
        otherwise = "E_CLOUD_RULE" if isinstance(error, BAD_REQUEST) else "E_UNREACHABLE"
        text = f"{type(error).__name__}: {error}"
        raise _refused(cloud, name or cloud, text, otherwise) from error


def _place(cloud: str, handle: Any) -> nodes.Place:
    settings = global_user_state.get_cluster_yaml_dict(handle.cluster_yaml)["provider"]
    where = {key: settings[key] for key in nodes.WHERE if key in settings}
    if cloud == "aws":
        where["account"] = nodes.aws_account()
    return nodes.Place(handle.cluster_name_on_cloud, where)


def _places(cloud: str, name: str, id: str) -> list[nodes.Place]:
    if id:
        return [nodes.Place(**json.loads(id))]
    return list({n.place.id(): n.place for n in nodes.listed(cloud) if n.name == name}.values())


def _launches(name: str) -> list[str]:
    """Those under way: the server goes on with a launch whose bridge was ended."""
    return [one.request_id for one in sdk.api_status(cluster_name=name) if one.name == "sky.launch"]


def _usd_h(resources: Any, count: int) -> float | None:
    if str(resources.cloud).lower() in vendors.AHEAD_OF_CATALOGUE:
        return None
    with suppress(ValueError, OSError):  # a price that is missing must not hide a machine
        price = float(resources.get_cost(3600)) * count
        return price if price > 0 else None
    return None


def _nebius_prices(places: list[nodes.Place]) -> dict[str, float | None]:
    """By cluster, as of now. One that is missing keeps its last price, and not the catalog's."""
    prices: dict[str, float | None] = {}
    try:
        for place in places:
            ids = nodes.states("nebius", place)
            prices[place.cluster] = sum(map(vendors.nebius_usd_h, ids)) or None
    except Exception as error:  # A missing price must not hide a machine.
        print(f"cannot get the current prices of nebius: {error}", file=sys.stderr)
    return prices


def _log_path(name: str) -> Path:
    return STATE / f"{name}.log"


def _leaves_disk(cloud: str, name: str) -> bool:
    return cloud in _head.DISK_OUTLIVES and provider.is_head(name)


def _address(cloud: str, handle: Any, ports: list[int]) -> str:
    if cloud != "runpod" or not ports:
        return str(handle.head_ip or "")
    found = provision.query_ports(cloud, handle.cluster_name_on_cloud, [str(one) for one in ports])
    if missing := set(ports) - set(found):
        what = f"runpod has not given port {min(missing)} a public address"
        raise YetoError("E_NO_CAPACITY", what, handle.cluster_name)
    return provider.mapped_address((found[port][0].host, found[port][0].port) for port in ports)


def _launched(cloud: str, name: str, request: str) -> Any:
    try:
        with open(_log_path(name), "w", buffering=1) as stream:
            sdk.stream_and_get(request, output_stream=stream)
    except exceptions.ResourcesUnavailableError as error:
        # It stands for every failure to provision; the cloud's own words are in the log.
        causes = "\n".join(f"{type(one).__name__}: {one}" for one in error.failover_history)
        text = f"{causes or error}\n{_log_path(name).read_text()}"
        text = "\n".join([*re.findall(r"handler error: (.*)", text)[-1:], text])
        if reason := re.search(PROVISIONER_ERROR, provider.plain(text)):
            text = "".join(reason.groups(""))
        raise _refused(cloud, name, text, "E_NO_CAPACITY") from error
    except RuntimeError as error:
        if not re.search(SETUP_FAILED, str(error)):
            raise
        # It has no timer yet, and E_SETUP says that nothing is left. A head's disk may be needed.
        if _leaves_disk(cloud, name):
            sdk.get(sdk.down(name))
        else:
            terminate(cloud, name, "")
        said = " | ".join(provider.plain(str(error)).strip().splitlines()[-5:])
        raise YetoError("E_SETUP", f"SkyPilot's set-up failed: {said[-800:]}", name) from error
    return global_user_state.get_handle_from_cluster_name(name)


def _launch(cloud: str, name: str, task: Any) -> Any:
    """Retries after a lost race, and while EC2 does not know a new role. Neither says anything
    about the zone's capacity."""
    retries, role_end = RACE_RETRIES, None
    if cloud == "gcp":
        _gcp_roles.choose_account(name, create=True)
    while True:
        try:
            with _aws_roles.with_role(cloud, name, create=True):
                request = sdk.launch(task, name, retry_until_up=False)
            return _launched(cloud, name, request)
        except YetoError as error:
            if not isinstance(error.__cause__, exceptions.ResourcesUnavailableError):
                raise  # SkyPilot has not cleaned up.
            if re.search(_aws_roles.UNKNOWN_PROFILE, error.what):
                role_end = role_end or time.monotonic() + _aws_roles.WAIT_S
                if time.monotonic() > role_end:
                    raise
                time.sleep(_ROLE_PAUSE_S)
            elif retries and re.search(LOST_RACE, error.what):
                retries -= 1
            else:
                raise


def _planned(cloud: str, task: Any) -> Any:
    """The optimizer's choice, so that what no catalogue has is not taken for a lack of stock."""
    if cloud not in [one.lower() for one in sdk.get(sdk.enabled_clouds())]:
        check(cloud)
        sdk.get(sdk.check((cloud,), verbose=False))
    task.validate()
    dag = sky.Optimizer.optimize(convert_entrypoint_to_dag(task), quiet=True)
    return dag.tasks[0].best_resources


def _order(
    name: str, wanted: provider.Offer, tags: dict[str, str], ports: list[int]
) -> tuple[Any, Any]:
    """The task that rents the machine, and the optimizer's choice for it."""
    task = tasks.rent(name, wanted, tags, ports)
    _server.replace_if_outdated()
    planned = _planned(wanted.cloud, task)
    if wanted.cloud == "verda" and not wanted.image:
        image = vendors.verda_image(planned.instance_type)
        task = tasks.rent(name, replace(wanted, image=image), tags, ports)
    if wanted.island_zones:
        tasks.avoid_island_zones(task, wanted, planned.instance_type)
    return task, planned


@contextmanager
def _without_leftovers(cloud: str, name: str) -> Iterator[None]:
    """After a refusal the caller counts on it that nothing is billed."""
    try:
        yield
    except YetoError as error:
        if _leaves_disk(cloud, name) and error.code not in ("E_UNREACHABLE", "E_TIMEOUT"):
            terminate(cloud, name, "")
        raise


def _reachable(name: str) -> Any:
    """The handle of a cluster that was made here and is set up, or None."""
    record = global_user_state.get_cluster_from_name(name)
    return record["handle"] if record and record["status"] == sky.ClusterStatus.UP else None


def _boot_status(handle: Any) -> Any:
    """Of the cluster's last job; None before it was sent. Not by `sdk.queue`, which first refreshes
    the cluster's status, and cancels the autodown of a machine that seems unhealthy."""
    found = backends.CloudVmRayBackend().get_job_status(handle, stream_logs=False)
    return next(iter(found.values()), None)


def _boot_has_ended(cloud: str, name: str, places: list[nodes.Place], key: str) -> bool:
    """False if that is unknown."""
    with suppress(YetoError), _guarded(cloud, name):
        handle = _reachable(name)
        if key and not handle:
            return "idle" in _run_key.ask(cloud, places, key, "state")
        status = handle and _boot_status(handle)
        return bool(status and status.is_terminal())
    return False


def _start_verda_timer(name: str, handle: Any) -> None:
    """May be repeated. The API key travels as a file, since commands are logged."""
    login = verda.get_verda_configuration()[2]
    settings = _verda_timer.Settings(
        login.base_url,
        login.client_id,
        login.client_secret,
        hostname=f"{handle.cluster_name_on_cloud}-head",
        pid_file=f"~/.yeto/nodes/{name}/pid",
        start_wait_s=provider.START_WAIT_S - 60 * IDLE_MINUTES,
        idle_s=60 * IDLE_MINUTES,
        wake_script=f"~/.yeto/nodes/{name}/run/wake.sh" if provider.is_head(name) else "",
    )
    (runner,) = handle.get_command_runners()
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(_verda_timer.__file__, Path(folder, "timer.py"))
        Path(folder, "settings.json").touch(0o600)
        Path(folder, "settings.json").write_text(json.dumps(asdict(settings)))
        runner.rsync(folder, "~/.yeto-timer", up=True, stream_logs=False)
    if runner.run(_START_TIMER, stream_logs=False) != 0:
        raise YetoError("E_UNREACHABLE", "cannot start the timer that deletes the machine", name)


def check(cloud: str) -> dict[str, Any]:
    """The cloud's packages are there and it takes the credentials."""
    with _guarded(cloud):
        importlib.import_module(PACKAGES.get(cloud, "sky"))
        good, reason = CLOUD_REGISTRY.from_str(cloud).check_credentials(CloudCapability.COMPUTE)
    if not good:
        # Its further lines are advice, which names packages whatever is wrong.
        first, *more = str(reason).strip().split("\n")
        said = " ".join([first, *(line for line in more if line.strip().startswith("Reason:"))])
        raise _refused(cloud, cloud, said, "E_CREDENTIALS")
    if not (shutil.which("ssh") and shutil.which("rsync")):
        hint = "sudo apt-get install openssh-client rsync"
        raise YetoError("E_SETUP", "SkyPilot needs ssh and rsync", cloud, hint)
    return {}


def check_offer(offer: dict[str, Any], ports: list[int]) -> dict[str, Any]:
    """Refuses what `create` would refuse whatever the stock is. Starts no server."""
    wanted = provider.Offer(**offer)
    with _guarded(wanted.cloud):
        doctor.check_task(wanted, tasks.rent("check", wanted, {}, ports))
        if wanted.cloud == "aws":
            _aws_roles.check_rights(is_head=bool(ports), spot=wanted.spot)
    return {}


def diagnose(cloud: str, wanted: list[dict[str, Any]]) -> dict[str, Any]:
    with _guarded(cloud):
        return {"findings": [one._asdict() for one in doctor.account(cloud, wanted)]}


def ports(fix: bool) -> dict[str, Any]:
    return {"findings": [doctor.ports(fix)._asdict()]}


def credentials(cloud: str) -> dict[str, Any]:
    with _guarded(cloud):
        return provider.present(keys.FILES[cloud], keys.VARIABLES.get(cloud, []))


def create(
    name: str,
    offer: dict[str, Any],
    tags: dict[str, str],
    ports: list[int],
    life_s: int,
    dry_run: bool,
) -> dict[str, Any]:
    """Rents once, or gives the machine of that name. The price is the catalogue's for all nodes."""
    wanted = provider.Offer(**offer)
    cloud = os.environ[keys.CLOUD_VARIABLE] = wanted.cloud
    with _guarded(cloud, name), tasks.with_region_settings(wanted):
        task, planned = _order(name, wanted, tags, ports)
        if dry_run:
            with _aws_roles.with_role(cloud, name):
                sdk.get(sdk.launch(task, name, dryrun=True))
            return {"id": "", "address": "", "usd_h": _usd_h(planned, task.num_nodes)}
        launches, record = _launches(name), global_user_state.get_cluster_from_name(name)
        if launches:
            handle = _launched(cloud, name, launches[0])
        elif record and record["status"] == sky.ClusterStatus.UP:
            handle = record["handle"]
        elif not record and (
            made := [node for node in nodes.listed(cloud, wanted.region) if node.name == name]
        ):
            first = max(made, key=lambda node: node.address)
            return {"id": first.place.id(), "address": first.address, "usd_h": None}
        else:
            with _without_leftovers(cloud, name):
                handle = _launch(cloud, name, task)
        with _without_leftovers(cloud, name):
            address = _address(cloud, handle, ports)
        if cloud == "verda":
            with suppress(YetoError), _guarded(cloud, name):  # `start` tries again, and reports it.
                _start_verda_timer(name, handle)
        usd_h = _usd_h(handle.launched_resources, handle.launched_nodes)
        return {"id": _place(cloud, handle).id(), "address": address, "usd_h": usd_h}


def start(cloud: str, name: str, id: str, folder: str, key: str = "") -> dict[str, Any]:
    """Runs boot.sh on every node, once. A machine that another computer has started gets only the
    folder's `relay` file. `key`, here and below, is the path of the run's SSH key."""
    with _guarded(cloud, name):
        path = provider.boot_folder(folder)
        handle = global_user_state.get_handle_from_cluster_name(name)
        if handle is None and key:
            _run_key.ask(
                cloud, _places(cloud, name, id), key, "relay", (path / "relay").read_text()
            )
            return {}
        if handle is None:
            hint = "terminate it and launch a new one"
            raise YetoError(
                "E_CLOUD_RULE", "the machine was not launched from this computer", name, hint
            )
        if _boot_status(handle) is None:
            if cloud == "verda":
                _start_verda_timer(name, handle)
            if key:
                _run_key.add_to(path, key)
            cards = handle.launched_resources.accelerators
            # The machine counts as idle during the upload, which may hold a whole model.
            size = sum(file.stat().st_size for file in path.rglob("*") if file.is_file())
            minutes = size // _SLOW_BYTES_PER_MINUTE
            if minutes and tasks.supports(cloud, tasks.Feature.AUTODOWN):
                minutes += provider.START_WAIT_S // 60
                sdk.get(sdk.autostop(name, minutes, AutostopWaitFor.JOBS, down=True))
            task = tasks.boot(name, path, handle.launched_nodes, cards)
            if provider.is_head(name):
                task.run = _head.with_timer(cloud, name, task.run, IDLE_MINUTES)
            sdk.get(sdk.exec(task, name))
        if tasks.supports(cloud, tasks.Feature.AUTODOWN):
            # A head's job may be killed before it can set the timer itself.
            keeps_disk = provider.is_head(name) and not _leaves_disk(cloud, name)
            minutes = -1 if keeps_disk and not _head.can_stop(cloud) else IDLE_MINUTES
            sdk.get(sdk.autostop(name, minutes, AutostopWaitFor.JOBS, down=not keeps_disk))
    return {}


def _rent_for_disk(name: str, id: str, wanted: provider.Offer, ports: list[int]) -> Any:
    """The handle of a new machine with the disk that a head has left; None if there is no disk."""
    cloud = wanted.cloud
    places = [nodes.head_disk_place(cloud, place) for place in _places(cloud, name, id)]
    if not (where := next(filter(None, places), None)):
        return None
    if launches := _launches(name):
        sdk.get(sdk.api_cancel(launches, silent=True))
    with suppress(exceptions.ClusterDoesNotExist):  # SkyPilot may have noticed that it is gone.
        sdk.get(sdk.down(name))
    small = provider.Offer(
        cloud,
        where["region"],
        where["zone"],
        disk_gb=wanted.disk_gb,
        memory_gb=provider.WOKEN_HEAD_GB,
    )
    handle = _launch(cloud, name, _order(name, small, {}, ports)[0])
    if cloud == "verda":  # The timer would take the number in it for that of a running job.
        handle.get_command_runners()[0].run(f"rm -f ~/.yeto/nodes/{name}/pid", stream_logs=False)
        _start_verda_timer(name, handle)
    return handle


def _wake(
    cloud: str, name: str, id: str, offer: dict[str, Any], ports: list[int]
) -> dict[str, Any]:
    """Starts an idle head, and its wake script. Without one, the address is empty."""
    os.environ[keys.CLOUD_VARIABLE] = cloud
    with _guarded(cloud, name):
        _server.replace_if_outdated()
        began, rented_s = time.monotonic(), None
        if cloud == "gcp":
            _gcp_roles.choose_account(name)
        if not _leaves_disk(cloud, name):
            with _aws_roles.with_role(cloud, name):  # Or SkyPilot would create its own.
                handle = _head.power_on(cloud, name, IDLE_MINUTES)
        elif not (handle := _reachable(name)) or not _is_alive(cloud, _place(cloud, handle)):
            if not (handle := _rent_for_disk(name, id, provider.Offer(**offer), ports)):
                return {"address": ""}
            rented_s = int(time.monotonic() - began)
        stopped_s = _head.take_stopped_seconds(name, handle, rented_s)
        if stopped_s is None:
            return {"address": ""}
        status = _boot_status(handle)
        if rented_s is not None or status is None or status.is_terminal():
            _head.run_wake_script(cloud, name)
        return {"address": _address(cloud, handle, ports), "stopped_s": stopped_s}


def _is_alive(cloud: str, place: nodes.Place) -> bool:
    return any(state in nodes.ALIVE for state in nodes.states(cloud, place).values())


def find(cloud: str, prefix: str) -> dict[str, Any]:
    """What the cloud lists, and what is half-made here. An error rather than a part of the list."""
    with _guarded(cloud):
        found = {node.place.cluster: node for node in nodes.listed(cloud)}
        prices = {}
        for record in global_user_state.get_clusters():
            handle = record["handle"]
            cluster, rented = handle.cluster_name_on_cloud, handle.launched_resources
            half_made = record["status"] == sky.ClusterStatus.INIT
            if str(rented.cloud).lower() == cloud and (half_made or cluster in found):
                place, tags = _place(cloud, handle), nodes.our_tags(rented.labels or {})
                found[cluster] = nodes.Node(record["name"], place, record["launched_at"], tags)
                prices[cluster] = _usd_h(rented, handle.launched_nodes)
        found = {key: node for key, node in found.items() if provider.is_ours(node.name, prefix)}
        if cloud == "nebius":
            prices = _nebius_prices([node.place for node in found.values()])
    machines = [
        {
            "name": node.name,
            "id": node.place.id(),
            "created_at": node.created_at,
            "tags": node.tags,
            "usd_h": prices.get(cluster),
        }
        for cluster, node in sorted(found.items())
    ]
    return {"machines": machines}


def observe(cloud: str, name: str, id: str, key: str = "") -> dict[str, Any]:
    """Gone only if the cloud answers and has no node, stopped ones included. Idle if the machine
    is there and its boot.sh has ended, or if it is a head that has stopped."""
    try:
        with _guarded(cloud, name):
            launching = _launches(name)
            places = _places(cloud, name, id)
            states = [one for place in places for one in nodes.states(cloud, place).values()]
    except YetoError as error:
        return {"state": "unknown", "reason": f"{error.code}: {error.what}"}
    if states in (["stopped"], [verda_disks.STATE]) and provider.is_head(name):
        return {"state": "idle", "reason": "it has stopped"}
    if states:
        state = "up" if any(one in nodes.ALIVE for one in states) else "unknown"
        if state == "up" and _boot_has_ended(cloud, name, places, key):
            return {"state": "idle", "reason": "boot.sh has ended"}
        return {"state": state, "reason": f"nodes: {', '.join(sorted(states))}"}
    if launching:
        return {"state": "unknown", "reason": "it is still being made"}
    return {"state": "gone", "reason": "the cloud lists no node"}


def terminate(cloud: str, name: str, id: str) -> dict[str, Any]:
    """By SkyPilot if it knows the cluster, which also frees its ports; then at the cloud itself."""
    with _guarded(cloud, name):
        try:
            handle = global_user_state.get_handle_from_cluster_name(name)
            namesake = handle and id and json.loads(id)["cluster"] != handle.cluster_name_on_cloud
            if not namesake and (launches := _launches(name)):
                sdk.get(sdk.api_cancel(launches, silent=True))
            if not namesake and handle:
                sdk.get(sdk.down(name))
        except Exception as error:  # a broken server or state must not keep a machine alive
            print(provider.plain(f"SkyPilot could not terminate {name}: {error}"), file=sys.stderr)
        for place in _places(cloud, name, id):
            nodes.end(cloud, place)
    return {}


def log(cloud: str, name: str, id: str, key: str = "") -> dict[str, Any]:
    """Of boot.sh while the machine answers, otherwise of provisioning."""
    text = ""
    with _guarded(cloud, name), suppress(FileNotFoundError):
        text = _log_path(name).read_text()
    try:
        with _guarded(cloud, name):
            said = ""
            if handle := _reachable(name):
                _, said, _ = backends.CloudVmRayBackend().run_on_head(
                    handle,
                    tasks.TAIL_COMMAND,
                    stream_logs=False,
                    require_outputs=True,
                    separate_stderr=True,
                )
            elif key and not text:
                said = "".join(_run_key.ask(cloud, _places(cloud, name, id), key, "log"))
            text = re.sub(JOB_NOISE, "", provider.plain(said), flags=re.MULTILINE) or text
    except YetoError as error:
        text += f"\ncannot read the output of boot.sh: {error.what}"
    return {"text": provider.last_lines(text)}


def login(cloud: str, name: str, id: str, rank: int) -> dict[str, Any]:
    """The ssh command line for one node. It is empty unless this computer has launched it."""
    with _guarded(cloud, name):
        if not (handle := _reachable(name)):
            return {"argv": []}
        words = handle.get_command_runners()[rank].ssh_base_command(
            ssh_mode=SshMode.NON_INTERACTIVE, port_forward=None, connect_timeout=None
        )
    # SkyPilot has quoted the words for a shell. The caller decides about a terminal.
    return {"argv": [word for word in shlex.split(" ".join(words)) if word != "-T"]}


def offers(cloud: str) -> dict[str, Any]:
    with _guarded(cloud):
        rows = list(market.offers(cloud))
    try:
        with _guarded(cloud):
            return {
                "offers": list(vendors.PRICES[cloud](rows)) if cloud in vendors.PRICES else rows
            }
    except YetoError as error:
        return {"offers": rows, "note": f"using prices from SkyPilot's catalog: {error.what}"}


def capacity(cloud: str, asks: list[dict[str, Any]]) -> dict[str, Any]:
    with _guarded(cloud):
        if cloud in vendors.STOCK:
            return {"answers": list(vendors.STOCK[cloud](asks))}
        return {"answers": [market.capacity(cloud, ask) for ask in asks]}


METHODS = {
    one.__name__: one
    for one in (check, credentials, create, start, find, observe, terminate, log, offers, capacity)
} | {
    "check_offer": check_offer,
    "diagnose": diagnose,
    "ports": ports,
    "wake": _wake,
    "login": login,
}
