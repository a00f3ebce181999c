# SPDX-License-Identifier: Apache-2.0
"""Single containers of Modal: one sandbox per machine, all in one app. Nothing is kept locally."""

import io
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from yeto.bridge import provider
from yeto.bridge.provider import NAME_TAG, Offer
from yeto.errors import YetoError, install_hint

try:
    import modal
    from modal import exception
except ImportError as error:
    raise YetoError(
        "E_SETUP",
        "Modal needs the package modal",
        "python -m yeto.bridge modal",
        install_hint("modal"),
    ) from error

APP = "yeto"
CREATED_TAG = "yeto-created"
LIFE_S_MAX = 86400
CPUS_PER_CARD, MEMORY_GB_PER_CARD = 4, 32  # what the prices of the catalogue include
INBOX = "/tmp/yeto-inbox"
# The sandbox's own process: waits for `start`, then becomes boot.sh, so that both end together.
# Arguments: inbox, name, seconds to wait.
ENTRY = """set -e
left=$3
until [ -e "$1/ready" ]; do
  [ "$left" -gt 0 ] || { echo "nobody started this machine"; exit 1; }
  left=$((left - 1))
  sleep 1
done
mkdir -p -m 700 "$HOME/.yeto/nodes/$2"
cd "$HOME/.yeto/nodes/$2"
tar -xopf "$1/boot.tar"
rm "$1/boot.tar"
pwd >"$1/node-folder"
exec sh boot.sh 0 127.0.0.1
"""
CODES = (
    (exception.AuthError | exception.PermissionDeniedError, "E_CREDENTIALS"),
    (exception.InvalidError | exception.ImageBuildError | exception.NotFoundError, "E_CLOUD_RULE"),
    (exception.TimeoutError | TimeoutError, "E_TIMEOUT"),
    (exception.VersionError, "E_SETUP"),
)


@contextmanager
def _guarded(where: str) -> Iterator[None]:
    try:
        yield
    except (exception.Error, OSError) as error:
        code = next((code for kind, code in CODES if isinstance(error, kind)), "E_UNREACHABLE")
        said, line = provider.refusal(str(error), "E_RATE_LIMITED")
        if isinstance(error, exception.ResourceExhaustedError):  # stock, quota and rate alike
            code = said
        hint = "modal token new" if code == "E_CREDENTIALS" else ""
        raise YetoError(code, f"Modal reports: {line}", where, hint) from error


def _sandbox(name: str, id: str) -> Any:
    return modal.Sandbox.from_id(id) if id else modal.Sandbox.from_name(APP, name)


def _options(name: str, offer: Offer, ports: list[int], life_s: int) -> dict[str, Any]:
    for broken, what in (
        (
            offer.nodes > 1,
            "multi-node islands are not supported on Modal: an island is one container",
        ),
        (ports, "a Modal container cannot open inbound ports"),
        (not 0 <= offer.count <= 8, "a Modal container has at most 8 GPUs"),
        (not 0 <= life_s <= LIFE_S_MAX, "a Modal container runs for at most 24 hours"),
    ):
        if broken:
            raise YetoError("E_CLOUD_RULE", what, name)
    count = offer.count or 1
    # Without the mark Modal may give an H200.
    card = "H100!" if offer.exact and offer.accelerator == "H100" else offer.accelerator
    if offer.image:
        image = modal.Image.from_registry(offer.image.removeprefix("docker:")).entrypoint([])
    else:
        image = modal.Image.debian_slim().pip_install("uv")  # of this Python, as the wheel is
    return {
        "image": image,
        "gpu": f"{card}:{count}" if card else None,
        "cpu": max(offer.cpus, CPUS_PER_CARD * count),
        "memory": int((offer.memory_gb or MEMORY_GB_PER_CARD * count) * 1024),
        "region": offer.region or None,
        "volumes": {
            path: modal.Volume.from_name(volume).with_mount_options(read_only=True)
            for path, volume in offer.volumes.items()
        },
        "timeout": int(life_s) or LIFE_S_MAX,
    }


def check(cloud: str) -> dict[str, Any]:
    """Modal takes the token."""
    with _guarded(cloud):
        modal.Client.from_env().hello()
    return {}


def credentials(cloud: str) -> dict[str, Any]:
    names = ("TOKEN_ID", "TOKEN_SECRET", "ACCESS_TOKEN", "PROFILE", "ENVIRONMENT")
    return provider.present([".modal.toml"], [f"MODAL_{name}" for name in names])


def create(
    name: str,
    offer: dict[str, Any],
    tags: dict[str, str],
    ports: list[int],
    life_s: int,
    dry_run: bool,
) -> dict[str, Any]:
    """A sandbox that waits for `start`, or the running one of that name."""
    provider.check_name(name)
    with _guarded(name):
        options = _options(name, Offer(**offer), ports, life_s)
        if dry_run:
            return {"id": "", "address": "", "usd_h": None}
        app = modal.App.lookup(APP, create_if_missing=True)
        command = ["sh", "-c", ENTRY, "yeto", INBOX, name, str(provider.START_WAIT_S)]
        tags = {key: value for key, value in tags.items() if value}
        tags |= {NAME_TAG: name, CREATED_TAG: str(int(time.time()))}
        try:
            sandbox = modal.Sandbox.create(*command, app=app, name=name, tags=tags, **options)
        except exception.AlreadyExistsError:
            sandbox = _sandbox(name, "")
        return {"id": sandbox.object_id, "address": "", "usd_h": None}


def start(cloud: str, name: str, id: str, folder: str) -> dict[str, Any]:
    """Hands the folder to the waiting sandbox, once; as an archive, which keeps the modes. A
    sandbox that was started before gets only the folder's `relay` file."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", dereference=True) as archive:
        for path in provider.boot_folder(folder).iterdir():
            archive.add(path, path.name)
    with _guarded(name):
        sandbox = _sandbox(name, id)
        try:
            sandbox.filesystem.read_text(f"{INBOX}/ready")
        except exception.SandboxFilesystemNotFoundError:
            sandbox.filesystem.write_bytes(packed.getvalue(), f"{INBOX}/boot.tar")
            sandbox.filesystem.write_bytes(b"\n", f"{INBOX}/ready")
        else:
            if (relay := Path(folder, "relay")).exists():
                node_folder = sandbox.filesystem.read_text(f"{INBOX}/node-folder").strip()
                sandbox.filesystem.write_bytes(relay.read_bytes(), f"{node_folder}/relay")
        finally:
            sandbox.detach()
    return {}


def find(cloud: str, prefix: str) -> dict[str, Any]:
    machines = []
    with _guarded(cloud):
        try:
            app = modal.App.lookup(APP)
        except exception.NotFoundError:
            return {"machines": []}
        for sandbox in modal.Sandbox.list(app_id=app.app_id):
            tags = sandbox.get_tags()
            name, created = tags.pop(NAME_TAG, ""), tags.pop(CREATED_TAG, "")
            if provider.is_ours(name, prefix):
                one = {"name": name, "id": sandbox.object_id, "tags": tags, "usd_h": None}
                machines.append(one | {"created_at": int(created) if created else None})
    return {"machines": machines}


def observe(cloud: str, name: str, id: str) -> dict[str, Any]:
    """Modal remembers ended sandboxes: an id that it does not know may be another workspace's."""
    try:
        code = _sandbox(name, id).poll()
    except exception.NotFoundError:
        return {"state": "unknown" if id else "gone", "reason": "Modal knows no such sandbox"}
    except (exception.Error, OSError) as error:
        return {"state": "unknown", "reason": provider.refusal(str(error), "")[1]}
    if code is None:
        return {"state": "up", "reason": ""}
    # Modal reports 124 for its time limit and 137 for a sandbox that was terminated.
    failed = 0 < code < 128 and code != 124
    return {"state": "failed" if failed else "gone", "reason": f"ended with exit code {code}"}


def terminate(cloud: str, name: str, id: str) -> dict[str, Any]:
    """No error if there is none."""
    with _guarded(name), suppress(exception.NotFoundError):
        _sandbox(name, id).terminate()
    return {}


def log(cloud: str, name: str, id: str) -> dict[str, Any]:
    text = ""
    with _guarded(name), suppress(exception.NotFoundError):
        text = "".join(one.message for one in _sandbox(name, id).logs.tail(provider.LOG_LINES))
    return {"text": provider.last_lines(text)}


METHODS = {
    method.__name__: method
    for method in (check, credentials, create, start, find, observe, terminate, log)
}
