# SPDX-License-Identifier: Apache-2.0
"""SkyPilot's settings as its client reads them: the user's file, then the project's."""

import os
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

from yeto.bridge.credentials import login
from yeto.errors import YetoError


def _overlay(below: Any, above: Any) -> Any:
    if not (isinstance(below, dict) and isinstance(above, dict)):
        return above
    return below | {name: _overlay(below.get(name), value) for name, value in above.items()}


def _read() -> dict[str, Any]:
    if os.environ.get("SKYPILOT_CONFIG"):
        return login.read_yaml(login.path_of("SKYPILOT_CONFIG", ""))
    user = login.read_yaml(login.path_of("SKYPILOT_GLOBAL_CONFIG", "~/.sky/config.yaml"))
    project = login.read_yaml(login.path_of("SKYPILOT_PROJECT_CONFIG", ".sky.yaml"))
    return dict(_overlay(user, project))


def _workspace(config: dict[str, Any]) -> dict[str, Any]:
    return (config.get("workspaces") or {}).get(config.get("active_workspace", "default")) or {}


def section(cloud: str) -> dict[str, Any]:
    """The cloud's settings, with those of the active workspace."""
    config = _read()
    return dict(_overlay(config.get(cloud) or {}, _workspace(config).get(cloud) or {}))


def aws_role(machine: str) -> str | None:
    """The instance profile that the user has named for a machine, if any."""
    named = section("aws").get("remote_identity") or []
    rules = [{"*": named}] if isinstance(named, str) else named
    roles = (role for rule in rules for names, role in rule.items() if fnmatchcase(machine, names))
    role = next(roles, None)
    return None if role in ("LOCAL_CREDENTIALS", "SERVICE_ACCOUNT", "NO_UPLOAD") else role


def for_head(clouds: Iterable[str]) -> dict[str, Any]:
    """The sections of these clouds. The active workspace becomes the head's default one."""
    config = _read()
    sections = {cloud: config[cloud] for cloud in clouds if config.get(cloud)}
    workspace = {cloud: one for cloud in clouds if (one := _workspace(config).get(cloud))}
    if "profile" in workspace.get("aws", {}):
        what = "an AWS profile in a workspace of SkyPilot is not supported"
        raise YetoError("E_CONFIG", what, "~/.sky/config.yaml", "remove it and set AWS_PROFILE")
    # On the head that file is in the usual place.
    workspace.get("nebius", {}).pop("credentials_file_path", None)
    return sections | ({"workspaces": {"default": workspace}} if workspace else {})
