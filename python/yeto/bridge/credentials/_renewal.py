# SPDX-License-Identifier: Apache-2.0
"""Decides which credentials are news to a running run."""

import hashlib
import json
import os
import time
from dataclasses import dataclass, field
from typing import Any

_GAIN_MIN = 1.1  # Some tools give other keys at every call, which last hardly longer.
# The variables of a cloud begin with its name, or with these.
_PREFIXES = {"gcp": ("GOOGLE", "CLOUDSDK"), "hub": ("HF_",), "oss": ("OSS_", "ALIBABA")}
_KEY_ENDINGS = ("_KEY", "_TOKEN", "_SECRET")
_FILE_ENDINGS = ("PROFILE", "CONFIG", "CONFIG_NAME", "CONFIG_DIR", "CREDENTIALS", "_FILE", "_PATH")


@dataclass(frozen=True)
class Held:
    """One cloud's credentials, as a head node gets them."""

    variables: dict[str, str] = field(repr=False)
    files: dict[str, bytes] = field(repr=False)
    end: float | None  # Wall seconds; None if they do not expire, or if that is unknown.

    def digest(self) -> str:
        content = repr((sorted(self.variables.items()), sorted(self.files.items())))
        return hashlib.sha256(content.encode()).hexdigest()[:16]

    def outlasts(self, end: float | None) -> bool:
        now = time.time()
        return self.end is None or end is None or self.end - now > _GAIN_MIN * (end - now)


def _source(cloud: str) -> str:
    """Where this process gets the cloud's credentials: from variables, or from which files."""
    prefix = _PREFIXES.get(cloud, cloud.upper())
    names = sorted(name for name in os.environ if name.startswith(prefix) and os.environ[name])
    if any(name.endswith(_KEY_ENDINGS) for name in names):
        return "variables"
    return " ".join(f"{name}={os.environ[name]}" for name in names if name.endswith(_FILE_ENDINGS))


def _is_renewal(cloud: str, held: Held, before: dict[str, Any]) -> bool:
    """A login from another source may have rights that the user has kept from the run."""
    is_new = bool(held.variables or held.files) and held.digest() not in before["digests"]
    return is_new and _source(cloud) == before["source"] and held.outlasts(before["end"])


def newer(logins: dict[str, Held], history: dict[str, Any] | None) -> dict[str, Any]:
    """Chooses the logins that have taken the place of the run's, and do not end before them. So a
    shell or a process that still has an older login cannot undo a renewal.

    `history` is None at the launch. Later it has, by cloud, the source of the login, the digests
    of all earlier logins, the names of their variables, and the end of the last one. The answer has
    the new history, the chosen `clouds`, their files and variables for the head, and the variables
    for the run's processes on this machine.
    """
    if history is None:
        history = {
            cloud: {"source": _source(cloud), "digests": [], "names": [], "end": None}
            for cloud, held in logins.items()
            if held.variables or held.files
        }
    clouds = []
    files: dict[str, str] = {}
    for_head: dict[str, str] = {}
    for_here: dict[str, str] = {}
    for cloud, held in sorted(logins.items()):
        if not ((before := history.get(cloud)) and _is_renewal(cloud, held, before)):
            continue
        names = sorted({*before["names"], *held.variables})
        after = {"digests": [*before["digests"], held.digest()], "names": names, "end": held.end}
        history = history | {cloud: before | after}
        clouds.append(cloud)
        files |= {name: content.hex() for name, content in held.files.items()}
        for_head |= {name: held.variables.get(name, "") for name in names}
        for_here |= {name: os.environ.get(name, "") for name in names}
    return {
        "history": json.dumps(history),
        "clouds": clouds,
        "head_files": files,
        "head_lines": _lines(for_head),
        "own_lines": _lines(for_here),
    }


def _lines(variables: dict[str, str]) -> str:
    """Only a key in JSON has line breaks, and it needs none."""
    return "".join(f"{name}={' '.join(value.splitlines())}\n" for name, value in variables.items())
