# SPDX-License-Identifier: Apache-2.0
"""Runs uv with the indexes that pip would use on this machine, and keeps credentials out of its
command line and its messages."""

import ast
import functools
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import quote

from yeto._file_lock import has_flock
from yeto.environments._requirements_file import CONSTRAINTS, REQUIREMENTS, VARIABLE
from yeto.environments._search_path import with_overlay
from yeto.errors import YetoError, install_hint
from yeto.learner.process.outage import is_network_error

_SECONDS = 5400  # The controller allows two hours for an island's whole set-up.
_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
}
_UNREACHABLE = re.compile(r"error sending request|dns error|timed out|server error", re.IGNORECASE)


def _lockable() -> dict[str, str]:
    """uv fails if it cannot lock its cache. These variables then give it a temporary one."""
    caches = os.environ.get("UV_CACHE_DIR") or os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    if has_flock(Path(caches).expanduser()):
        return {}
    temporary = os.environ.get("TMPDIR", "/tmp")
    return {"UV_NO_CACHE": "1", "TMPDIR": temporary if has_flock(Path(temporary)) else "/tmp"}


def install(packed: Path, arguments: Sequence[str]) -> None:
    """Installs a packed requirements file. Raises E_CONFLICT if no versions fit."""
    text = "".join((packed / name).read_text("utf-8") for name in (REQUIREMENTS, CONSTRAINTS))
    settings = _pip_settings()
    if re.search(r"^(-i|--index-url)", text, re.MULTILINE):
        settings.pop("index-url", None)
    if "find-links" in settings:
        settings["find-links"] = ",".join(settings["find-links"].split())
    variables = {_VARIABLES[key]: value for key, value in settings.items() if key in _VARIABLES}
    variables["UV_INDEX_STRATEGY"] = "unsafe-best-match"  # As pip does.
    command = [executable(), "pip", "install", "--quiet", "--color=never", *arguments]
    command += ["--requirements", REQUIREMENTS, "--constraints", CONSTRAINTS]
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        command.append("--no-index")
    if "YETO_OFFLINE" in os.environ:
        command.append("--offline")
    try:
        ran = subprocess.run(
            command,
            cwd=packed,
            env=variables | with_overlay(os.environ, None) | {"UV_NO_WRAP": "1"} | _lockable(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_SECONDS,
        )
    except subprocess.TimeoutExpired:
        raise YetoError("E_SETUP", f"uv did not finish within {_SECONDS} s") from None
    if ran.returncode != 0:
        raise _error_of(_without_credentials(ran.stderr.strip(), VARIABLE.findall(text)))


def _error_of(message: str) -> YetoError:
    shown = message if len(message) < 3000 else f"{message[:1500]}\n...\n{message[-1500:]}"
    if "No solution found" in message:
        hint = "check the names, and remove or widen the versions that conflict"
        return YetoError("E_CONFLICT", shown, hint=hint)
    if is_network_error(message) or _UNREACHABLE.search(message):
        return YetoError("E_UNREACHABLE", shown, hint="check the network and the index's URL")
    return YetoError("E_SETUP", shown, hint="try the file with `uv pip install -r`")


def _without_credentials(message: str, variables: Sequence[str]) -> str:
    for value in filter(None, map(os.environ.get, variables)):
        message = message.replace(value, "***").replace(quote(value, safe=""), "***")
    return re.sub(r"://[^/\s]+@", "://***@", message)


def executable() -> str:
    try:
        from uv import find_uv_bin

        return find_uv_bin()
    except (ImportError, FileNotFoundError):
        if found := shutil.which("uv"):
            return found
    raise YetoError("E_SETUP", "uv is not installed", hint=f"run: {install_hint('rl-rollout')}")


def _pip_settings() -> dict[str, str]:
    settings = dict(_pip_config_files())
    for key in (*_VARIABLES, "no-index"):
        if value := os.environ.get("PIP_" + key.upper().replace("-", "_")):
            settings[key] = value
    return settings


@functools.cache
def _pip_config_files() -> dict[str, str]:
    """Empty in an environment without pip."""
    command = [sys.executable, "-P", "-m", "pip", "config", "list"]
    listed = subprocess.run(command, capture_output=True, text=True).stdout
    rows = re.findall(r"^(?:global|install)\.([\w-]+)=(.*)", listed, re.MULTILINE)
    return {key: " ".join(ast.literal_eval(value).split()) for key, value in rows}
