# SPDX-License-Identifier: Apache-2.0
"""What another Python interpreter has installed, and how a learner moves into it."""

import contextlib
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import NoReturn

from packaging.utils import canonicalize_name

import yeto
from yeto.environments._search_path import active_overlay, with_overlay
from yeto.environments.build import own_root
from yeto.errors import YetoError

# A learner that has moved keeps its first interpreter and search path here, also for its children.
_BASE_PYTHON, _BASE_PATH = "YETO_BASE_PYTHON", "YETO_BASE_PYTHONPATH"
_INSPECT_SECONDS = 300
# It imports no framework. The names of the metadata folders are much faster to read than the files.
_INSPECT = """
import glob, importlib.util, json, os, sys
versions = []
for folder in sys.path:
    for path in glob.glob(os.path.join(glob.escape(folder), "*-*.dist-info")):
        versions.append(os.path.basename(path)[:-10].rsplit("-", 1))
    for path in glob.glob(os.path.join(glob.escape(folder), "*.egg-info")):
        from importlib import metadata
        found = metadata.Distribution.at(path)
        versions.append([found.metadata["Name"] or "", found.version or ""])
spec = importlib.util.find_spec(sys.argv[1])
has_module = bool(spec) and (bool(spec.origin) or any(
    glob.glob(os.path.join(glob.escape(p), "*", "*.py")) for p in spec.submodule_search_locations))
print("\\n" + json.dumps([sys.implementation.cache_tag, has_module, versions, sys.path]))
"""


@dataclass(frozen=True)
class Installation:
    python: str
    tag: str  # Such as "cpython-314".
    has_module: bool
    versions: list[list[str]]  # Distribution and version, in the order of the search path.
    search_path: Sequence[str] = ()

    @property
    def loads_our_modules(self) -> bool:
        """Whether it can import the running Yeto, whose native module has the stable ABI."""
        return int(self.tag.rpartition("-")[2]) >= 312

    def version_of(self, names: Iterable[str]) -> str | None:
        """The version of the first of these distributions, without a suffix such as +cpu."""
        wanted = set(map(canonicalize_name, names))
        found = (version for name, version in self.versions if canonicalize_name(name) in wanted)
        return next(found, "").partition("+")[0] or None


def has_moved() -> bool:
    return _BASE_PYTHON in os.environ


def base_python() -> str:
    """The interpreter that Yeto is installed in. Engines and rewards do not use the trainer's."""
    return os.environ.get(_BASE_PYTHON, sys.executable)


def base_variables() -> dict[str, str]:
    """The environment variables for a child that is not a part of the trainer."""
    variables = dict(os.environ)
    if variables.pop(_BASE_PYTHON, None):
        variables.pop("PYTHONPATH", None)
        if path := variables.pop(_BASE_PATH, None):
            variables["PYTHONPATH"] = path
    return with_overlay(variables, active_overlay(variables))


def inspect(python: str, module: str) -> Installation:
    command = [python, "-P", "-c", _INSPECT, module]
    try:
        ran = subprocess.run(
            command,
            env=with_overlay(base_variables(), None),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_INSPECT_SECONDS,
        )
        with contextlib.suppress(ValueError, IndexError, TypeError):
            return Installation(python, *json.loads(ran.stdout.splitlines()[-1]))
        problem = f"it exited with code {ran.returncode}: {ran.stderr.strip()[-400:]}"
    except (OSError, subprocess.TimeoutExpired) as error:
        problem = getattr(error, "strerror", None) or f"no answer within {_INSPECT_SECONDS} s"
    hint = f"name a working interpreter of Python 3.12 or newer that has {module}"
    raise YetoError(
        "E_SETUP", f"the interpreter for {module} does not run; {problem}", python, hint
    )


def move_to(
    target: Installation, arguments: Sequence[str], overlay: Path | None = None
) -> NoReturn:
    """Replaces this process by that interpreter, in which Yeto and `overlay` can be imported."""
    path = os.environ.get("PYTHONPATH", "")
    # Frameworks run tools of their environment, and Yeto runs its own executable.
    tools = [os.path.dirname(target.python), *os.get_exec_path(), os.path.dirname(sys.executable)]
    variables = {
        "YETO_PYTHON": sys.executable,
        **os.environ,
        _BASE_PYTHON: sys.executable,
        _BASE_PATH: path,
        "PYTHONPATH": os.pathsep.join(filter(None, [*_links_to_yeto(), path])),
        "PATH": os.pathsep.join(tools),
    }
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(target.python, [target.python, *arguments], with_overlay(variables, overlay))


def _links_to_yeto() -> list[str]:
    """Folders for PYTHONPATH that show Yeto without the packages that are installed beside it."""
    parts = [Path(folder).absolute() for folder in yeto.__path__]
    with contextlib.suppress(metadata.PackageNotFoundError):
        parts += Path(str(metadata.distribution("yeto").locate_file(""))).glob("yeto-*.dist-info")
    folders = []
    for part in parts:
        digest = hashlib.sha256(bytes(part)).hexdigest()[:16]
        folder = own_root() / "links" / digest
        folder.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            (folder / part.name).symlink_to(part)
        folders.append(str(folder))
    return folders
