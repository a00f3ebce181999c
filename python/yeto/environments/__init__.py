# SPDX-License-Identifier: Apache-2.0
"""The Python environment of a training framework or an engine. Their pins conflict with each other
and with Yeto's, so each can have its own interpreter. See docs/rl/environments.md."""

import os
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement

from yeto.environments import build, toolkit
from yeto.environments.interpreter import Installation, base_python, inspect
from yeto.errors import YetoError, install_hint
from yeto.learner.log import log
from yeto.node_install import first_gpu


@dataclass(frozen=True)
class Package:
    trains: bool
    pins: tuple[str, ...] = ()  # The supported distributions. The first is the one in the lock.

    @property
    def flag(self) -> str:
        return "--rl-trainer-python" if self.trains else "--rollout-python"

    def version_in(self, found: Installation) -> str | None:
        return found.version_of(pin.partition("==")[0] for pin in self.pins)


# By the name of the module, which is also that of the flag's value and of the lock file.
PACKAGES = {
    "miles": Package(True, ("miles-rl==0.0.2", "miles==0.1.0")),
    "verl": Package(True, ("verl==0.10.0",)),
    "sglang": Package(False, ("sglang==0.5.23", "sglang==1.0.1", "sglang-cpu==1.0.1")),
    "vllm": Package(False, ("vllm==0.36.0", "vllm==0.32.0")),
}


@dataclass(frozen=True)
class Environment:
    name: str  # A key of PACKAGES, or "hf" or "native", which are parts of Yeto.
    named: str | None  # The interpreter that the user gave.
    on_cpu: bool

    def python(self) -> str:
        """The interpreter. Its environment is created if necessary, which takes minutes; an event
        loop may call this only after `prepare`."""
        return self._existing() or self._lock.install(build.own_root())

    def bytes_to_download(self) -> int:
        return 0 if self._existing() else self._lock.download_bytes

    def prepare(self) -> Installation | None:
        """As `python`, and checks what that interpreter has. None for a part of Yeto."""
        python = self.python()
        found = self._check(python) if self.name in PACKAGES else None
        if found and not (self.on_cpu or self._package.trains):
            self._check_toolkit(python)
        return found

    def repair_command(self) -> str:
        """A shell command that installs the supported version with all that it needs."""
        if self.name in PACKAGES and not self.named and (own := self._lock.installed()):
            remove = shlex.join(["rm", "-r", str(Path(own).parent.parent)])
            return f"{remove} && {self._lock.command}"
        pip = _pip_of(os.path.expanduser(self.named or base_python()))
        if self.name not in PACKAGES:
            return f"{pip} 'yeto[rl]'" if self.named else install_hint("rl")
        # A second command, since verl asks for an older Transformers than Yeto needs.
        ours = f" && {pip} -r {shlex.quote(str(_needs_file()))}" if self._package.trains else ""
        return f"{pip} {self._package.pins[0]}{ours}"

    def describe(self, remote: bool) -> str:
        """Words for the plan. Raises YetoError for what is certain to fail. If the islands are
        `remote`, nothing is known about their interpreters."""
        if remote and self.named:
            return f"in the environment of {self.named}, which must be on every island"
        if self.name not in PACKAGES:
            return f"in the environment of {self.python() if self.named else 'Yeto'}"
        if remote and self.on_cpu:
            raise self._needs_gpu()
        if not remote and (python := self._existing()):
            version = self._package.version_in(self._check(python)) or "unknown"
            return f"version {version} in the environment of {python}"
        size = f"{self._lock.download_bytes / 1e9:.1f} GB"
        return (
            f"in an environment that Yeto installs on first use ({self._package.pins[0]}, {size})"
        )

    @property
    def _lock(self) -> build.Lock:
        return build.Lock(self.name, self._package.flag)

    @property
    def _package(self) -> Package:
        return PACKAGES.get(self.name) or Package(False)

    def _existing(self) -> str | None:
        if self.named:
            if python := shutil.which(os.path.expanduser(self.named)):
                return os.path.abspath(python)
            what = f"{self._package.flag} {self.named} is not an executable file"
            hint = f"give the interpreter that has {self.name}, such as VENV/bin/python"
            raise YetoError("E_NOT_FOUND", what, hint=hint)
        if self.name not in PACKAGES or inspect(base_python(), self.name).has_module:
            return base_python()
        if self.on_cpu:
            raise self._needs_gpu()
        if (gpu := first_gpu()) and gpu.cuda_13_problem:
            what = f"Yeto's environment for {self.name} cannot run here: {gpu.cuda_13_problem}"
            hint = (
                f"use another driver or machine, or install {self.name} for CUDA 12 and name its "
                f"interpreter with {self._package.flag}"
            )
            raise YetoError("E_NODE_UNFIT", what, hint=hint)
        if gpu and not self._package.trains and (missing := toolkit.missing_system_packages()):
            what = f"{self.name} compiles kernels, but this machine lacks {' and '.join(missing)}"
            hint = f"run `sudo apt-get install {' '.join(missing)}`, or use another --learner-image"
            raise YetoError("E_NODE_UNFIT", what, hint=hint)
        return self._lock.installed()

    def _check_toolkit(self, python: str) -> None:
        problem = toolkit.find(python).problem()
        if problem and python == self._lock.installed():
            hint = f"install a g++ that CUDA 13 supports, or run `{self.repair_command()}`"
            raise YetoError("E_SETUP", f"{self.name} cannot start: {problem}", python, hint)
        if problem:  # The user's installation may have precompiled kernels.
            log.warning(f"{self.name} may need a CUDA toolkit in CUDA_HOME; {problem}")

    def _needs_gpu(self) -> YetoError:
        package = self._package
        flag, own = ("--rl-backend", "native") if package.trains else ("--rollout-engine", "hf")
        what = f"{flag} {self.name} has no interpreter for CPUs; its wheel on PyPI needs a GPU"
        hint = f"use {flag} {own}"
        if not package.trains:  # Miles and verl have no build for CPUs.
            hint += (
                f", or name an interpreter in which {self.name} runs on CPUs with {package.flag}"
            )
        return YetoError("E_CONFLICT", what, hint=hint)

    def _check(self, python: str) -> Installation:
        package, found = self._package, inspect(python, self.name)
        hint = f"run `{self.repair_command()}`"
        if self.named and not self.on_cpu:
            hint += f", or remove {package.flag} so that Yeto installs {self.name}"
        if not found.has_module:
            raise YetoError("E_SETUP", f"{self.name} is not installed", python, hint)
        supported = dict.fromkeys(pin.partition("==")[2] for pin in package.pins)
        if (version := package.version_in(found)) not in (None, *supported):
            what = f"{self.name} {version} is not supported; Yeto needs {' or '.join(supported)}"
            raise YetoError("E_SETUP", what, python, hint)
        if package.trains:
            _check_for_yeto(found)
        return found


def _pip_of(python: str) -> str:
    return f"{shlex.quote(python)} -m pip install"


def _needs_file() -> Path:
    return build.LOCKS / "trainer.in"


def _check_for_yeto(found: Installation) -> None:
    """Yeto's own code runs in a trainer's interpreter too."""
    pip, unmet = _pip_of(found.python), {}
    lines = _needs_file().read_text().splitlines()
    for need in (Requirement(line) for line in lines if not line.startswith("#")):
        version = found.version_of([need.name])
        if version is None or not need.specifier.contains(version, prereleases=True):
            unmet[str(need)] = f"{need.name} {version or 'is missing'}"
    if unmet:
        what = f"the trainer's environment does not fit Yeto: {', '.join(unmet.values())}"
        raise YetoError("E_SETUP", what, found.python, f"run `{pip} {shlex.join(unmet)}`")
    if not found.loads_our_modules:
        what = (
            f"the trainer's interpreter is {found.tag}, but Yeto's code needs Python 3.12 or newer"
        )
        raise YetoError("E_SETUP", what, found.python, "make that environment with a newer Python")
