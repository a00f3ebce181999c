# SPDX-License-Identifier: Apache-2.0
"""Decides which credentials are news to a running run."""

import hashlib
import json
import os
import time
from dataclasses import dataclass, field
from typing import Any

_GAIN_MIN = 1.1  # Some tools give other keys at every call, which last hardly longer.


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


def newer(logins: dict[str, Held], history: dict[str, Any]) -> dict[str, Any]:
    """Chooses the logins that the run has never had, and that do not end before those it has. So a
    shell or a process that still has an older login cannot undo a renewal.

    `history` has, by cloud, the digests of all earlier logins, the names of their variables, and
    the end of the last one. The answer has the new history, the chosen `clouds`, their files and
    variables for the head, and the variables for the run's processes on this machine.
    """
    clouds, files, for_head, for_here = [], {}, {}, {}
    for cloud, held in sorted(logins.items()):
        before = history.get(cloud, {"digests": [], "names": [], "end": None})
        is_known = held.digest() in before["digests"]
        if is_known or not (held.variables or held.files) or not held.outlasts(before["end"]):
            continue
        names = sorted({*before["names"], *held.variables, *["AWS_PROFILE"] * (cloud == "aws")})
        after = {"digests": [*before["digests"], held.digest()], "names": names, "end": held.end}
        history = history | {cloud: after}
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
