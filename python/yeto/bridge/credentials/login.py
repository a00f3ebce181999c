# SPDX-License-Identifier: Apache-2.0
"""The credentials of one cloud in the form in which they travel, and helpers for finding them."""

import configparser
import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from yeto.errors import YetoError, install_hint

NEVER = math.inf
# This file has the credentials that came after the process began; see fleet/relay/renewed_login.h.
RENEWED_FILE = "YETO_CREDENTIALS_FILE"
# obstore asks again five minutes before the time that it was given, so after one minute.
_ASK_AGAIN = timedelta(minutes=6)
_FIRMWARE = Path("/sys/class/dmi/id")

# How to log in to each cloud of SkyPilot.
LOGIN = {
    "aws": "aws configure (or: aws sso login)",
    "gcp": "gcloud init && gcloud auth application-default login",
    "azure": "az login",
    "lambda": "write the line 'api_key = KEY' to ~/.lambda_cloud/lambda_keys",
    "nebius": "nebius iam auth-public-key generate --service-account-id ID --output "
    "~/.nebius/credentials.json, and write the tenant's id to ~/.nebius/NEBIUS_TENANT_ID.txt",
    "runpod": "runpodctl config --apiKey KEY (or: export RUNPOD_API_KEY=KEY)",
    "verda": "verda auth login (or: export VERDA_CLIENT_ID=ID VERDA_CLIENT_SECRET=SECRET)",
}

# The schemes of stores, with the cloud whose credentials open them.
CLOUD_OF_SCHEME = {
    **dict.fromkeys(("s3", "s3a", "r2", "oss"), "aws"),
    **dict.fromkeys(("az", "abfs", "abfss"), "azure"),
    "gs": "gcp",
    "modal": "modal",
}


@dataclass(frozen=True)
class Login:
    kind: str  # For messages: "an SSO login".
    variables: dict[str, str] = field(default_factory=dict, repr=False)
    # By the path below the home where the SDK looks: a file of this machine, or its text.
    files: dict[str, Path | str] = field(default_factory=dict, repr=False)
    expires: float | None = NEVER  # Wall seconds; None if that is unknown.
    advice: str = ""  # How to get credentials that last.
    travels: bool = True  # If not, another machine must have credentials of its own.
    renewable: bool = False  # Asking again gives variables that expire later.


@dataclass(frozen=True)
class Store:
    """A place in an object store that a run uses."""

    url: str
    writes: bool = False
    on_nodes: bool = False
    for_rescue: bool = False  # Nodes use it only when they are orphaned, and can train without it.


def cloud_of(url: str) -> str | None:
    """The cloud whose credentials open it."""
    return CLOUD_OF_SCHEME.get(urlsplit(url).scheme)


def variables(names: str) -> dict[str, str]:
    """Those of the names that are set and not empty."""
    return {name: os.environ[name] for name in names.split() if os.environ.get(name)}


def is_on(name: str) -> bool:
    return os.environ.get(name, "").lower() in ("1", "true", "yes", "on", "y")


def path_of(variable: str, default: str | Path) -> Path:
    return Path(os.environ.get(variable) or default).expanduser()


def files_in(folder: Path, patterns: str, target: str) -> dict[str, Path | str]:
    found = [path for one in patterns.split() for path in folder.glob(one) if path.is_file()]
    return {f"{target}/{path.relative_to(folder)}": path for path in found}


def runs_on(vendor: str) -> bool:
    """Whether the firmware names this vendor. Elsewhere a metadata service only times out."""
    for name in ("sys_vendor", "product_name", "bios_version"):
        with suppress(OSError):
            if vendor in (_FIRMWARE / name).read_text().lower():
                return True
    return False


def provider(ask: Callable[[], dict[str, Any]]) -> Callable[[], dict[str, Any]]:
    """A credential provider for obstore. What `ask` gives must be valid for a few minutes."""
    return lambda: ask() | {"expires_at": datetime.now(UTC) + _ASK_AGAIN}


def apply_renewed() -> str:
    """Puts the newest credentials into the environment. The result changes whenever they do."""
    text = ""
    with suppress(KeyError, FileNotFoundError):
        text = Path(os.environ[RENEWED_FILE]).read_text()
    for name, value in dict(line.split("=", 1) for line in text.splitlines()).items():
        if not value:
            os.environ.pop(name, None)
        elif os.environ.get(name) != value:
            os.environ[name] = value
    return text


def renewed() -> dict[str, str]:
    """The environment, with the newest credentials."""
    apply_renewed()
    return dict(os.environ)


def seconds_of(text: str) -> float | None:
    """An ISO 8601 time as wall seconds. It is UTC if it names no zone; None if it is no time."""
    try:
        time = datetime.fromisoformat(text.replace("UTC", "Z"))
    except ValueError:
        return None
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


@contextmanager
def reading(path: Path | str) -> Iterator[None]:
    """A parser's message may quote a secret, so only the file is named."""
    try:
        yield
    except YetoError:
        raise
    except Exception as error:  # Four parsers, and content of any shape.
        why = error.strerror if isinstance(error, OSError) else "its content is not as expected"
        if mark := getattr(error, "problem_mark", None):  # PyYAML's errors have one.
            why = f"line {mark.line + 1} is not valid YAML"
        hint = "correct or remove the file, or log in again"
        raise YetoError("E_CREDENTIALS", f"cannot read {path}: {why}", str(path), hint) from None


def read_yaml(path: Path) -> dict[str, Any]:
    """Empty if there is no such file."""
    if not path.exists():
        return {}
    try:
        import yaml
    except ImportError as error:
        what = "reading this file needs the package PyYAML"
        raise YetoError("E_SETUP", what, str(path), install_hint("launcher")) from error
    with reading(path):
        return dict(yaml.safe_load(path.read_text()) or {})


def read_ini(path: Path, section: str) -> dict[str, str]:
    """Empty if there is no such file or section."""
    parser = configparser.ConfigParser(interpolation=None)
    with reading(path):
        parser.read(path)
    return dict(parser[section]) if section in parser else {}
