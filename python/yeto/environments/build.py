# SPDX-License-Identifier: Apache-2.0
"""Creates a virtual environment from its lock file, once per machine."""

import asyncio
import hashlib
import os
import platform
import re
import shlex
import sys
from dataclasses import dataclass
from pathlib import Path

import yeto
from yeto._file_lock import locked
from yeto.child_process import start_child
from yeto.environments import _uv
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.process.outage import is_network_error, retrying

LOCKS = Path(__file__).parent / "locks"
IN_IMAGES = Path("/opt/yeto/environments")  # Where the images of docker/ have theirs.
_INSTALL_SECONDS = 5400  # The controller allows two hours for an island's whole set-up.


@dataclass(frozen=True)
class Lock:
    """A file that scripts/lock_environments.py has written."""

    name: str
    flag: str  # The flag that names another interpreter.

    @property
    def path(self) -> Path:
        return LOCKS / f"{self.name}.txt"

    @property
    def download_bytes(self) -> int:
        return int(self._header("download-bytes"))

    @property
    def command(self) -> str:
        return f"{shlex.quote(sys.executable)} -m yeto.rl.environments {self.name}"

    @property
    def python_version(self) -> str:
        """It is older than Yeto's own for a package that has no build for that."""
        return self._header("python")

    @property
    def tag(self) -> str:
        return "cpython-" + self.python_version.replace(".", "")

    def installed(self) -> str | None:
        """The interpreter of a complete environment on this machine."""
        ready = (self._ready(root) for root in (IN_IMAGES, own_root()))
        return next(filter(None, ready), None)

    def install(self, root: Path) -> str:
        """Returns the interpreter. What a killed installation has left is replaced."""
        folder = self._folder(root)
        root.mkdir(parents=True, exist_ok=True)
        with locked(f"{folder}.lock", self._note_wait):
            if not self._ready(root):
                size = f"{self.download_bytes / 1e9:.1f} GB"
                log.info(f"installing {self.name} ({size}, once per machine); see {folder}.log")
                (folder / "complete").unlink(missing_ok=True)
                retrying(lambda: self._run_installers(folder))
                (folder / "complete").touch()
        return str(folder / "bin" / "python")

    def _note_wait(self, waits: int) -> None:
        if waits == 0:
            log.info(f"waiting for another process that installs {self.name}")

    def _header(self, key: str) -> str:
        return str(re.findall(f"^# {key}: (.*)", self.path.read_text(), re.MULTILINE)[0])

    def _folder(self, root: Path) -> Path:
        digest = hashlib.sha256(self.path.read_bytes()).hexdigest()[:16]
        return root / f"{self.name}-{self.tag}-{digest}"

    def _ready(self, root: Path) -> str | None:
        folder = self._folder(root)
        python = folder / "bin" / "python"  # A link, which breaks if the base Python is removed.
        return str(python) if (folder / "complete").exists() and python.exists() else None

    def _base_python(self) -> list[str]:
        """A command. uv downloads another version than ours, with the headers that Triton needs."""
        if self.tag == sys.implementation.cache_tag:
            return [sys.executable]
        run = [_uv.executable(), "run", "--no-project", "--no-config"]
        return [*run, f"--python={self.python_version}", "python"]

    def _run_installers(self, folder: Path) -> None:
        pip = [str(folder / "bin" / "python"), "-m", "pip", "install", "--no-deps", "--no-compile"]
        pip += ["--no-cache-dir", "--progress-bar=off", "--require-hashes", "-r", str(self.path)]
        venv = [*self._base_python(), "-m", "venv", "--clear", str(folder)]
        for step, command in ((f"setting up Python {self.python_version}", venv), ("pip", pip)):
            failure = asyncio.run(_failure_of(command, Path(f"{folder}.log")))
            if failure is None:
                continue
            hint = f"check the network and the free disk space, then run `{self.command}`"
            if (sys.platform, platform.machine()) != ("linux", "x86_64"):
                hint = "the lock file is for Linux on x86-64"
            hint += f"; or install {self.name} yourself and name its interpreter with {self.flag}"
            what = f"cannot install {self.name}: {step} {failure}"
            code = "E_UNREACHABLE" if is_network_error(failure) else "E_SETUP"
            raise YetoError(code, what, f"{folder}.log", hint)


def own_root() -> Path:
    return Path(yeto.home()) / "environments"


async def _failure_of(command: list[str], log_file: Path) -> str | None:
    # pip would take the packages on PYTHONPATH as installed.
    variables = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    variables.setdefault("UV_PYTHON_PREFERENCE", "only-managed")
    async with start_child(command, variables, log_file) as child:
        ended = await child.ended(_INSTALL_SECONDS)
        return None if child.process.returncode == 0 else f"{ended}\n{child.tail()}"
